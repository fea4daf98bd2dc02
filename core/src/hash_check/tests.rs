//! Runs the hash checks of several members over a network that delays and loses messages.

use alloc::vec;

use super::*;

const TICK: Duration = Duration::from_millis(10);

struct Member {
    check: HashCheck,
    recent: VecDeque<Sample>,
    lag: u64,
    corrupt_since: Option<u64>,
    is_down: bool,
    compared: BTreeSet<NodeId>,
    alarms: Vec<Alarm>,
    successor: Option<NodeId>,
}

struct InFlightMessage {
    arrival: Instant,
    from: NodeId,
    to: NodeId,
    message: Message,
}

struct Cluster {
    now: Instant,
    configuration: Configuration,
    members: Vec<Member>,
    network: Vec<InFlightMessage>,
    committed: u64,
    writes_per_tick: u64,
    loss_percent: u64,
    rng_state: u64,
}

fn alarm_for(members: &[u64]) -> Alarm {
    Alarm {
        corrupt: members.iter().copied().map(NodeId).collect(),
        is_unattributed: false,
    }
}

impl Cluster {
    /// Members that check every two seconds, under constant writes.
    fn new(size: u64) -> Self {
        let mut cluster = Self::without_schedule(size);
        for member in &mut cluster.members {
            let interval = Some(Duration::from_secs(2));
            member.check.schedule(Instant(0), interval);
        }
        cluster
    }

    fn without_schedule(size: u64) -> Self {
        let member = |id| {
            let mut check = HashCheck::new(NodeId(id));
            check.start(Index(1));
            Member {
                check,
                recent: VecDeque::new(),
                lag: 0,
                corrupt_since: None,
                is_down: false,
                compared: BTreeSet::new(),
                alarms: Vec::new(),
                successor: None,
            }
        };
        Self {
            now: Instant(0),
            configuration: Configuration::of((0..size).map(NodeId)),
            members: (0..size).map(member).collect(),
            network: Vec::new(),
            committed: 1,
            writes_per_tick: 100,
            loss_percent: 0,
            rng_state: 1,
        }
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.rng_state >> 33) % bound
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..100 * seconds {
            self.now = self.now + TICK;
            self.committed += self.writes_per_tick;
            for position in 0..self.members.len() {
                if !self.members[position].is_down {
                    self.apply(position);
                    self.step(position);
                }
            }
            let now = self.now;
            self.network.retain(|sent| sent.arrival > now);
        }
    }

    /// Applies in random batches, so that the samples span a few ticks and differ between members.
    fn apply(&mut self, position: usize) {
        let target = self.committed.saturating_sub(self.members[position].lag);
        loop {
            let batch = 1 + self.random_below(4);
            let member = &mut self.members[position];
            let applied = member.recent.back().map_or(0, |&(index, _)| index.0);
            if applied >= target {
                return;
            }
            let index = target.min(applied + batch);
            let is_corrupt = member.corrupt_since.is_some_and(|since| since <= index);
            let hash = u128::from(index) << 8 | u128::from(is_corrupt);
            member.recent.push_back((Index(index), hash));
            if member.recent.len() > SAMPLES_MAX {
                member.recent.pop_front();
            }
        }
    }

    fn step(&mut self, position: usize) {
        let (now, member) = (self.now, &mut self.members[position]);
        let id = member.check.id;
        for sent in &self.network {
            if sent.to == id && sent.arrival <= now {
                member
                    .check
                    .receive(now, sent.from, sent.message.clone(), &member.recent);
            }
        }
        member.check.step(now, &self.configuration, &member.recent);
        while let Some(output) = self.members[position].check.poll_output() {
            let member = &mut self.members[position];
            match output {
                Output::Compared(comparison) => _ = member.compared.insert(comparison.peer),
                Output::Alarm(alarm) => member.alarms.push(alarm),
                Output::TransferLeadership(to) => member.successor = Some(to),
                Output::Send { to, message } => {
                    let arrival = now + Duration::from_millis(10 + self.random_below(200));
                    if self.random_below(100) >= self.loss_percent {
                        self.network.push(InFlightMessage {
                            arrival,
                            from: id,
                            to,
                            message,
                        });
                    }
                }
            }
        }
    }

    fn corrupt(&mut self, position: usize) {
        self.members[position].corrupt_since = Some(self.committed);
    }

    #[track_caller]
    fn assert_alarms(&self, positions: &[usize], expected: &[Alarm]) {
        for &position in positions {
            assert_eq!(self.members[position].alarms, expected, "member {position}");
        }
    }
}

#[test]
fn equal_states_are_compared_despite_lag_and_loss() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(3);
        (cluster.rng_state, cluster.loss_percent) = (seed, 30);
        // Three seconds, which is far more than the samples span.
        cluster.members[2].lag = 30_000;
        cluster.run(30);
        cluster.assert_alarms(&[0, 1, 2], &[]);
        for member in &cluster.members {
            assert_eq!(member.compared.len(), 2);
        }
    }
}

#[test]
fn an_idle_cluster_is_compared_once_without_an_interval() {
    let mut cluster = Cluster::without_schedule(3);
    cluster.writes_per_tick = 0;
    cluster.members[0].check.schedule(Instant(0), None);
    cluster.members[2].is_down = true;
    cluster.run(3);
    let check = &cluster.members[0].check;
    assert!(check.is_settled(|id| id != NodeId(2)) && !check.is_settled(|_| true));
    cluster.members[2].is_down = false;
    cluster.run(3);
    assert_eq!(cluster.members[0].compared.len(), 2);
    for member in &cluster.members {
        assert_eq!(member.check.deadline(), None);
    }
}

#[test]
fn every_member_names_the_corrupt_one_and_no_other() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(5);
        cluster.rng_state = seed;
        cluster.run(3);
        cluster.corrupt(1);
        cluster.run(6);
        cluster.assert_alarms(&[0, 1, 2, 3, 4], &[alarm_for(&[1])]);
        let transfers = cluster
            .members
            .iter()
            .map(|member| member.successor.is_some());
        assert!(transfers.eq([false, true, false, false, false]));
    }
}

#[test]
fn one_members_check_alerts_the_others() {
    for checker in [0, 1] {
        let mut cluster = Cluster::without_schedule(3);
        cluster.corrupt(1);
        cluster.members[checker].check.schedule(Instant(0), None);
        cluster.run(5);
        cluster.assert_alarms(&[0, 1, 2], &[alarm_for(&[1])]);
    }
}

#[test]
fn an_earlier_agreement_does_not_attribute_a_mismatch() {
    let mut cluster = Cluster::new(3);
    cluster.run(3);
    cluster.members[2].is_down = true;
    cluster.corrupt(0);
    cluster.run(8);
    let mut alarms = vec![Alarm {
        is_unattributed: true,
        ..Alarm::default()
    }];
    cluster.assert_alarms(&[0, 1], &alarms);
    cluster.members[2].is_down = false;
    cluster.run(5);
    alarms.push(alarm_for(&[0]));
    cluster.assert_alarms(&[0, 1], &alarms);
}

#[test]
fn learners_do_not_outvote_a_voter() {
    let mut cluster = Cluster::new(3);
    cluster.configuration = Configuration::of([NodeId(0)]);
    cluster.configuration.learners = [NodeId(1), NodeId(2)].into();
    cluster.corrupt(1);
    cluster.corrupt(2);
    cluster.run(5);
    assert_eq!(cluster.members[0].check.alarm, alarm_for(&[1, 2]));
    cluster.assert_alarms(&[1], &[alarm_for(&[1])]);
}

#[test]
fn the_alarm_ends_with_repair_removal_or_disarming() {
    let fixes: [fn(&mut Cluster); 3] = [
        |cluster| cluster.members[2].corrupt_since = None,
        |cluster| {
            cluster.members[2].is_down = true;
            cluster.configuration.voters.remove(&NodeId(2));
        },
        |cluster| {
            cluster.members[2].is_down = true;
            cluster.run(5);
            assert_eq!(cluster.members[0].check.alarm, alarm_for(&[2]));
            cluster.members[0].check.disarm(Some(NodeId(2)));
        },
    ];
    for fix in fixes {
        let mut cluster = Cluster::new(3);
        cluster.corrupt(2);
        cluster.run(5);
        fix(&mut cluster);
        cluster.run(5);
        cluster.assert_alarms(&[0], &[alarm_for(&[2]), Alarm::default()]);
    }
}

#[test]
fn a_disarmed_alarm_returns_while_the_states_differ() {
    let mut cluster = Cluster::new(3);
    cluster.corrupt(2);
    cluster.run(5);
    cluster.members[2].check.disarm(Some(NodeId(2)));
    cluster.run(5);
    cluster.assert_alarms(&[2], &[alarm_for(&[2]), Alarm::default(), alarm_for(&[2])]);
}

#[test]
fn states_from_before_the_start_are_not_compared() {
    let mut cluster = Cluster::new(2);
    cluster.writes_per_tick = 0;
    cluster.members[1].check = HashCheck::new(NodeId(1));
    cluster.corrupt(1);
    cluster.run(5);
    cluster.members[1].check.start(Index(2));
    cluster.run(5);
    assert!(cluster.members[0].compared.is_empty());
    (cluster.members[1].corrupt_since, cluster.committed) = (None, 2);
    cluster.run(5);
    assert_eq!(cluster.members[0].compared.len(), 1);
    cluster.assert_alarms(&[0, 1], &[]);
}

#[test]
fn a_member_without_samples_holds_up_no_check() {
    let members = Configuration::of([0, 1].map(NodeId));
    let (now, samples) = (
        Instant(0),
        [VecDeque::from([(Index(1), 7)]), VecDeque::new()],
    );
    let mut checks = [0, 1].map(|id| HashCheck::new(NodeId(id)));
    for (check, recent) in checks.iter_mut().zip(&samples) {
        check.start(Index(1));
        check.schedule(now, None);
        check.step(now, &members, recent);
    }
    for (from, to) in [(0, 1), (1, 0)] {
        while let Some(Output::Send { message, .. }) = checks[from].poll_output() {
            checks[to].receive(now, NodeId(from as u64), message, &samples[to]);
        }
    }
    assert!(checks.iter().all(|check| check.is_settled(|_| true)));
}
