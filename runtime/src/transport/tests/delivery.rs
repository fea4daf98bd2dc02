//! Message delivery, reconnection and backpressure.

use quorate_core::raft::{Entry, MessageBody, Payload};
use quorate_core::{ClusterTime, Confirmation, Index, LogId, Term};

use super::*;
use crate::transport::dial::dial;
use crate::transport::listen;
use crate::transport::refusal::Failure;

#[tokio::test(flavor = "multi_thread")]
async fn messages_arrive_in_order_both_ways() {
    let ([mut a, mut b], record) = pair().await;
    let (to_a, to_b) = (id(&record, &a), id(&record, &b));
    for round in 0..20 {
        for number in 1..=500 {
            a.send(to_b, round * 500 + number);
            b.send(to_a, round * 500 + number);
        }
        for number in 1..=500 {
            assert_eq!(b.next_message().await, (to_a, round * 500 + number));
            assert_eq!(a.next_message().await, (to_b, round * 500 + number));
        }
    }
    assert!(a.shows_connected("b"));
    assert_eq!(a.dropped("raft", "full"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_message_arrives_intact() {
    let ([a, mut b], record) = pair().await;
    let to_b = id(&record, &b);
    // About 2 MiB, which exceeds the receive window before authentication.
    let large = append(7, 200_000);
    a.transport().send(to_b, large.clone());
    let arrived = b.next(|arrival| match arrival {
        Arrival::Message { message, .. } => Some(message),
        _ => None,
    });
    assert_eq!(arrived.await, large.into());
}

#[tokio::test(flavor = "multi_thread")]
async fn control_messages_overtake_stalled_appends() {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    b.limits().receive_budget_bytes = 1;
    let record = start_cluster([&mut a, &mut b]);
    let to_b = id(&record, &b);
    a.wait_connected("b").await;
    for number in 1..=3 {
        a.transport().send(to_b, append(number, 19));
    }
    // Holding the first append's permit stalls the others.
    let first = b
        .next(|it| matches!(it, Arrival::Message { .. }).then_some(it))
        .await;
    a.send(to_b, 4);
    assert_eq!(b.next_message().await.1, 4);
    drop(first);
    assert_eq!(b.next_message().await.1, 2);
    assert_eq!(b.next_message().await.1, 3);
}

/// An append of `count` entries that carries `number` as its term.
fn append(number: u64, count: u64) -> Message {
    let entries = (1..=count).map(|index| Entry {
        id: LogId {
            term: Term(1),
            index: Index(index),
        },
        stamp: ClusterTime(u64::MAX >> 8),
        payload: Payload::Empty,
    });
    let mut append = message(number);
    append.body = MessageBody::Append {
        previous: LogId::ZERO,
        entries: entries.collect(),
        committed: Index(0),
        round: 0,
    };
    append
}

fn confirmation(record: &BootstrapRecord) -> Confirmation {
    Confirmation {
        hash: record.hash(),
        record: Some(record.clone()),
        is_initialized: false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_peer_is_reported_and_reconnected() {
    let ([mut a, mut b], record) = initialized(["a", "b"]);
    let to_b = id(&record, &b);
    check_connected(&mut a, &mut b, &record).await;
    for _ in 0..3 {
        b.stop().await;
        assert_eq!(a.next_unreachable().await, to_b);
        assert!(!a.is_connected("b"));
        a.send(to_b, 9);
        assert!(a.dropped("send", "unconnected") > 0);
        b.start_initialized(&record);
        check_connected(&mut a, &mut b, &record).await;
    }
}

/// A machine that loses power does not close its connections, so the idle timeout must detect it.
#[tokio::test(flavor = "multi_thread")]
async fn a_vanished_peer_is_reported() {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    a.limits().keep_alive = Duration::from_millis(50);
    a.limits().idle_max = Duration::from_millis(500);
    let record = record(&[&a, &b]);
    let to_b = id(&record, &b);
    a.start_initialized(&record);
    let runtime_of_b = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    {
        let _entered = runtime_of_b.enter();
        b.start_initialized(&record);
    }
    check_connected(&mut a, &mut b, &record).await;
    runtime_of_b.shutdown_background();
    assert_eq!(a.next_unreachable().await, to_b);
    b.transport = None;
    b.start_initialized(&record);
    check_connected(&mut a, &mut b, &record).await;
}

/// A killed process does not close its connection. Its successor must not have to wait for a
/// timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_process_replaces_its_old_connection() {
    for (disk_a, disk_b) in [(1, 2), (2, 1)] {
        let (mut a, mut b) = pair_dialed_by_b(disk_a, disk_b);
        let record = start_cluster([&mut a, &mut b]);
        check_connected(&mut a, &mut b, &record).await;
        let old = b.transport.take().expect("started");
        b.start_initialized(&record);
        until(|| old.network.all_peers()[0].member().is_none()).await;
        check_connected(&mut a, &mut b, &record).await;
    }
}

/// Two members with a single connection. Replacing a duplicate connection could lose messages.
async fn pair() -> ([Member; 2], BootstrapRecord) {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    let record = start_cluster([&mut a, &mut b]);
    a.wait_connected("b").await;
    b.wait_connected("a").await;
    ([a, b], record)
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_connections_the_one_dialed_from_the_lower_disk_stays() {
    for (disk_a, disk_b) in [(1, 2), (2, 1)] {
        let (mut a, mut b) = pair_dialed_by_b(disk_a, disk_b);
        let record = start_cluster([&mut a, &mut b]);
        check_connected(&mut a, &mut b, &record).await;
        let network = &a.transport().network;
        let peer = &network.all_peers()[0];
        let second = dial(network, peer, "127.0.0.1", b.address()).await;
        if disk_a < disk_b {
            let second = second.expect("the preferred connection is kept");
            let held = peer.member().expect("connected");
            assert!(Arc::ptr_eq(&held, &second) && held.dialed);
            let run = tokio::spawn(second.run());
            let of_b = b.first_peer();
            until(|| of_b.member().is_some_and(|link| !link.dialed)).await;
            check_connected(&mut a, &mut b, &record).await;
            run.abort();
        } else {
            let refused = second.map(|_| ()).expect_err("the other one is better");
            assert_eq!(refused, Failure::Duplicate);
            let held = peer.member().expect("connected");
            assert!(!held.dialed && held.connection.close_reason().is_none());
            check_connected(&mut a, &mut b, &record).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_dial_at_once_end_with_one_connection() {
    for _ in 0..10 {
        let ([mut a, mut b], record) = initialized(["a", "b"]);
        let [of_a, of_b] = [&a, &b].map(Member::first_peer);
        // They share one connection only if one side dialed it and the other accepted it.
        until(|| match (of_a.member(), of_b.member()) {
            (Some(one), Some(other)) => one.dialed != other.dialed,
            (None | Some(_), None | Some(_)) => false,
        })
        .await;
        check_connected(&mut a, &mut b, &record).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_does_not_read_delays_no_other() {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    let mut c = Member::new("c");
    a.add_undialed_peer("c");
    c.add_peer(a.me());
    for member in [&mut a, &mut b, &mut c] {
        member.limits().receive_budget_bytes = 1 << 10;
        member.limits().queue_messages = 200;
    }
    let record = start_cluster([&mut a, &mut b, &mut c]);
    let [to_a, to_b, to_c] = [&a, &b, &c].map(|member| id(&record, member));
    a.wait_connected("b").await;
    a.wait_connected("c").await;
    c.wait_connected("a").await;
    // B never consumes its messages, so its reader, the streams and A's queue eventually fill up.
    let mut number = 0;
    let full = timeout(TIMEOUT, async {
        while a.dropped("raft", "full") == 0 {
            for _ in 0..1000 {
                number += 1;
                a.transport().send(to_b, append(number, 19));
            }
            a.send(to_c, number);
            assert_eq!(c.next_message().await, (to_a, number));
        }
    });
    full.await.expect("the queue fills up");
    for _ in 0..50 {
        a.transport().send(to_b, message(1));
        a.send(to_c, 5);
        assert_eq!(c.next_message().await, (to_a, 5));
    }
    assert_eq!(a.next_unreachable().await, to_b, "the loss is reported");
    assert!(b.arrivals.len() < 100, "the queue is bounded");
    assert_eq!(c.dropped("raft", "full"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_messages_travel_beside_the_others() {
    let ([a, mut b], record) = pair().await;
    let to_a = id(&record, &a);
    let link = a.first_peer().member().expect("connected");
    for number in 1..=500 {
        link.send_by(Lane::Forward, message(number).into());
    }
    let mut numbers = Vec::new();
    for _ in 0..500 {
        let (from, number) = b.next_message().await;
        assert_eq!(from, to_a);
        numbers.push(number);
    }
    numbers.sort_unstable();
    assert!(
        numbers.into_iter().eq(1..=500),
        "each message arrives once, in any order"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_forwarded_messages_block_no_other_traffic() {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    b.limits().receive_budget_bytes = 1 << 10;
    let record = start_cluster([&mut a, &mut b]);
    let (to_a, to_b) = (id(&record, &a), id(&record, &b));
    a.wait_connected("b").await;
    b.wait_connected("a").await;
    let link = a.first_peer().member().expect("connected");
    for number in 1..=1000 {
        link.send_by(Lane::Forward, message(number).into());
    }
    until(|| b.dropped("received", "full") > 0).await;
    a.send(to_b, 4711);
    let found = async { while b.next_message().await != (to_a, 4711) {} };
    in_time(found).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_bootstrap_over_one_connection() {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    let record = record(&[&a, &b]);
    a.start();
    b.start();
    assert_eq!(a.next_handshake().await.1, b.me());
    assert_eq!(b.next_handshake().await.1, a.me());
    a.wait_connected("b").await;
    b.wait_connected("a").await;
    let sent = confirmation(&record);
    a.transport().confirm("b".to_owned(), sent.clone());
    let expected = ("a".to_owned(), a.me().disk, sent);
    assert_eq!(next_confirmation(&mut b).await, expected);

    // Members have no IDs before they are initialized.
    let (to_a, to_b) = (id(&record, &a), id(&record, &b));
    a.send(to_b, 1);
    assert_eq!(a.dropped("send", "unknown"), 1);
    a.initialize(&record);
    // B is not initialized, so it does not recognize the sender.
    a.send(to_b, 2);
    until(|| b.dropped("received", "not_a_member") == 1).await;
    b.initialize(&record);
    b.send(to_a, 3);
    assert_eq!(a.next_message().await, (to_b, 3));
    a.send(to_b, 4);
    assert_eq!(b.next_message().await, (to_a, 4));
}

async fn next_confirmation(member: &mut Member) -> (String, DiskId, Confirmation) {
    member
        .next(|arrival| match arrival {
            Arrival::Confirmation {
                from,
                disk,
                confirmation,
                ..
            } => Some((from, disk, confirmation)),
            _ => None,
        })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_member_may_query_but_sends_no_raft_messages() {
    let ([mut a, mut b, mut c], record) = initialized(["a", "b", "c"]);
    let to_a = id(&record, &a);
    check_connected(&mut a, &mut b, &record).await;
    b.stop().await;
    let mut wiped = Member::new("b");
    wiped.add_peer(a.me());
    wiped.start();
    let request = Confirmation {
        hash: 5,
        record: None,
        is_initialized: false,
    };
    wiped.wait_connected("a").await;
    wiped.transport().confirm("a".to_owned(), request.clone());
    let expected = ("b".to_owned(), wiped.me().disk, request.clone());
    assert_eq!(next_confirmation(&mut a).await, expected);
    let answer = Confirmation {
        is_initialized: true,
        ..confirmation(&record)
    };
    a.transport().confirm("b".to_owned(), answer.clone());
    assert_eq!(next_confirmation(&mut wiped).await.2, answer);

    // Its disk ID is not in the bootstrap record, whatever it claims.
    wiped.initialize(&record);
    wiped.send(to_a, 1);
    until(|| a.dropped("received", "not_a_member") == 1).await;
    assert!(!a.is_connected("b"));
    // It does not disturb the other members, or the real b when that returns.
    check_connected(&mut a, &mut c, &record).await;
    b.start_initialized(&record);
    check_connected(&mut a, &mut b, &record).await;
    wiped.transport().confirm("a".to_owned(), request.clone());
    assert_eq!(next_confirmation(&mut a).await.2, request);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_outside_the_bootstrap_record_is_disconnected() {
    let [mut a, mut other, mut b] = ["a", "b", "b"].map(Member::new);
    a.add_peer(b.me());
    other.add_peer(a.me());
    b.add_peer(a.me());
    let record = record(&[&a, &b]);
    a.start();
    other.start();
    a.wait_connected("b").await;
    a.initialize(&record);
    assert!(!a.is_connected("b"));
    b.start_initialized(&record);
    check_connected(&mut a, &mut b, &record).await;
}

/// A connection from an unknown peer with a member's name must not stop that member being dialed.
#[tokio::test(flavor = "multi_thread")]
async fn an_initial_member_is_dialed_while_an_unknown_peer_claims_its_name() {
    let [mut a, mut unknown_peer, mut b] = ["a", "b", "b"].map(Member::new);
    a.add_peer(b.me());
    unknown_peer.add_peer(a.me());
    b.add_undialed_peer("a");
    let record = record(&[&a, &b]);
    a.start_initialized(&record);
    unknown_peer.start();
    unknown_peer.wait_connected("a").await;
    b.start_initialized(&record);
    check_connected(&mut a, &mut b, &record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_are_names_or_addresses_of_either_family() {
    let mut b = Member::new("b");
    let mut a = Member::new("a");
    b.add_undialed_peer("a");
    // This machine may lack the IPv6 address.
    b.options.listen = vec![
        "127.0.0.1:0".parse().expect("an address"),
        "[::1]:0".parse().expect("an address"),
    ];
    b.start_on(listen(&b.options.listen).expect("the addresses are free"));
    let addresses = b.transport().local_addresses();
    assert!(addresses.iter().any(|address| address.is_ipv4()));
    for address in addresses {
        // Not every system has a host name for the IPv6 loopback address.
        let url = match address {
            SocketAddr::V4(_) => format!("http://localhost:{}", address.port()),
            SocketAddr::V6(_) => format!("http://{address}"),
        };
        a.options.peers = [("b".to_owned(), vec!["http://nowhere".to_owned(), url])].into();
        a.start();
        a.wait_connected("b").await;
        a.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_in_use_is_named() {
    let a = Member::new("a");
    let address = a.address();
    let error = listen(&[address]).expect_err("it is in use").to_string();
    assert!(error.contains(&address.to_string()), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn challenge_numbers_increase_with_each_connection() {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    let mut last = 0;
    a.start();
    for _ in 0..3 {
        b.start();
        let (challenge, initial_member) = a.next_handshake().await;
        assert_eq!(initial_member, b.me());
        assert!(challenge > last, "{challenge} after {last}");
        last = challenge;
        b.stop().await;
    }
}
