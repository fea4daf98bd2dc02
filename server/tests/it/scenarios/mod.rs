//! The use cases from etcd's documentation. Every scenario runs on one member, on three, through
//! the proxy and through the gateway.

mod balancing;
mod coordination;
mod discovery;
mod locks;
mod messaging;
mod monitoring;
mod primitives;
mod queues;
mod store;

use std::net::SocketAddr;

use tokio::task::JoinSet;

use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::{gateway, proxy};
use store::Store;

#[tokio::test(flavor = "multi_thread")]
async fn on_one_member() {
    let member = TestServer::start(&[]).await;
    run_scenarios(vec![member.address]).await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_three_members() {
    let cluster = Cluster::start(3, &[]).await;
    run_scenarios(cluster.addresses()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_the_proxy() {
    let cluster = Cluster::start(3, &[]).await;
    let proxy = proxy::start(&cluster, &[]).await;
    run_scenarios(vec![proxy.address]).await;
    proxy.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_the_gateway() {
    let cluster = Cluster::start(3, &[]).await;
    let gateway = gateway::run(&cluster.addresses(), &[]).await;
    run_scenarios(vec![gateway.address]).await;
}

/// Runs all scenarios concurrently on one store, using `addresses` round-robin.
async fn run_scenarios(addresses: Vec<SocketAddr>) {
    let mut runner = ScenarioRunner {
        store: Store::new(addresses),
        scenarios: JoinSet::new(),
    };
    runner.add(discovery::services_are_listed_from_a_hidden_directory);
    runner.add(discovery::directories);
    runner.add(discovery::instances_register_themselves);
    runner.add(discovery::routes_follow_a_moved_instance);
    runner.add(messaging::configuration_is_pushed);
    runner.add(messaging::concurrent_increments_are_not_lost);
    runner.add(messaging::the_work_of_a_lost_collector_goes_to_others);
    runner.add(messaging::a_running_program_is_queried_and_reconfigured);
    runner.add(balancing::every_member_serves_the_latest_value);
    runner.add(balancing::requests_go_to_healthy_nodes);
    runner.add(coordination::heartbeats_decouple_services);
    runner.add(coordination::a_console_schedules_work);
    runner.add(coordination::tasks_report_progress);
    runner.add(locks::a_lock_has_one_holder_at_a_time);
    runner.add(locks::a_dead_holders_lock_expires);
    runner.add(locks::the_first_in_line_holds_a_lock);
    runner.add(queues::first_in_first_out);
    runner.add(queues::a_batch_starts_when_it_is_complete);
    runner.add(queues::a_batch_starts_when_another_task_is_done);
    runner.add(queues::a_batch_starts_on_a_signal);
    runner.add(monitoring::a_vanished_service_is_noticed);
    runner.add(monitoring::candidates_are_elected_in_turn);
    runner.add(primitives::a_timer_wakes_its_waiters);
    runner.add(primitives::a_failed_comparison_gives_the_reason);
    runner.add(primitives::a_past_event_can_be_read_again);
    runner.scenarios.join_all().await;
}

struct ScenarioRunner {
    store: Store,
    scenarios: JoinSet<()>,
}

impl ScenarioRunner {
    fn add<F>(&mut self, scenario: impl FnOnce(Store) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.scenarios.spawn(scenario(self.store.clone()));
    }
}
