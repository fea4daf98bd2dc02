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

use std::future::Future;
use std::net::SocketAddr;

use tokio::task::JoinSet;

use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::{gateway, proxy};
use store::Store;

#[tokio::test(flavor = "multi_thread")]
async fn on_one_member() {
    let member = TestServer::start(&[]).await;
    play(vec![member.address]).await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_three_members() {
    let cluster = Cluster::start(3, &[]).await;
    play(cluster.addresses()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_the_proxy() {
    let cluster = Cluster::start(3, &[]).await;
    let proxy = proxy::start(&cluster, 3, &[]).await;
    play(vec![proxy.address]).await;
    proxy.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_the_gateway() {
    let cluster = Cluster::start(3, &[]).await;
    let gateway = gateway::run(&cluster.addresses(), &[]).await;
    play(vec![gateway.address]).await;
}

/// Runs all scenarios concurrently on one store, using `addresses` round-robin.
async fn play(addresses: Vec<SocketAddr>) {
    let mut playing = Scenario {
        store: Store::new(addresses),
        scenarios: JoinSet::new(),
    };
    playing.add(discovery::the_tree_of_services);
    playing.add(discovery::directories);
    playing.add(discovery::instances_register_themselves);
    playing.add(discovery::instances_move_and_users_notice_nothing);
    playing.add(messaging::configuration_is_pushed);
    playing.add(messaging::an_index_has_one_description);
    playing.add(messaging::the_work_of_a_lost_collector_goes_to_others);
    playing.add(messaging::a_running_program_is_queried_and_reconfigured);
    playing.add(balancing::a_table_is_read_anywhere);
    playing.add(balancing::requests_go_to_healthy_nodes);
    playing.add(coordination::heartbeats_decouple_services);
    playing.add(coordination::a_console_schedules_work);
    playing.add(coordination::tasks_report_progress);
    playing.add(locks::one_holds_a_lock);
    playing.add(locks::a_lock_outlives_no_holder);
    playing.add(locks::the_first_in_line_holds_a_lock);
    playing.add(queues::first_in_first_out);
    playing.add(queues::a_batch_starts_when_it_is_complete);
    playing.add(queues::a_batch_starts_when_another_task_is_done);
    playing.add(queues::a_batch_starts_on_a_signal);
    playing.add(monitoring::a_vanished_service_is_noticed);
    playing.add(monitoring::one_is_elected);
    playing.add(primitives::a_timer_wakes_its_waiters);
    playing.add(primitives::a_failed_comparison_gives_the_reason);
    playing.add(primitives::an_event_can_be_had_again);
    playing.end().await;
}

struct Scenario {
    store: Store,
    scenarios: JoinSet<()>,
}

impl Scenario {
    fn add<F>(&mut self, scenario: impl FnOnce(Store) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.scenarios.spawn(scenario(self.store.clone()));
    }

    async fn end(mut self) {
        while let Some(ended) = self.scenarios.join_next().await {
            ended.expect("the scenario whose panic is above");
        }
    }
}
