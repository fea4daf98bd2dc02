//! Tests of which charges wait, and whom a waiting charge or an overdraft evicts.

use alloc::vec::Vec;

use super::*;

#[test]
fn a_new_connection_waits_while_another_clients_overdraft_is_evicted() {
    let (now, total) = (Instant::default(), 16 << 20);
    let mut admission = Admission::<(), ()>::new(total, Duration::ZERO);
    let reader = admission.open_connection(now, &"reader".into(), ());
    let response = admission.open_request(reader, ());
    admission.force(response, 2 * total);
    let probe = admission.open_connection(now, &"probe".into(), ());
    assert!(!admission.take(now, probe, ChargeKind::Lasting, 16 << 10));
    let place = admission.wait(now, probe, ChargeKind::Lasting, 16 << 10, ());
    assert!(place.is_ok());
    admission.close(now, response);
    let is_granted = |output: &_| matches!(output, AdmissionOutput::Granted(()));
    assert!(admission.poll(now).iter().any(is_granted));
}

#[test]
fn the_uploads_of_a_burst_leave_memory_for_another_clients_upload() {
    const MIB: usize = 1 << 20;
    let now = Instant::default();
    let mut admission = Admission::<(), ()>::new(128 * MIB, Duration::ZERO);
    let [reader, burst, other] = ["reader", "burst", "other"].map(|address| {
        let connection = admission.open_connection(now, &address.into(), ());
        admission.trust(connection, None);
        connection
    });
    admission.force(reader, 96 * MIB);
    let uploads = [(); 32].map(|()| admission.open_request(burst, ()));
    let is_granted = |id: &AccountId| admission.take(now, *id, ChargeKind::Upload, MIB);
    assert_eq!(uploads.into_iter().filter(is_granted).count(), 8);
    let upload = admission.open_request(other, ());
    assert!(admission.take(now, upload, ChargeKind::Upload, MIB));
}

#[test]
fn idle_guests_are_drained_until_a_charge_is_overdue() {
    let start = Instant::default();
    for (waited, expected) in [(OVERDUE / 2, Measure::Drain), (OVERDUE, Measure::Close)] {
        let mut admission = Admission::<(), ()>::new(16 << 20, Duration::ZERO);
        let mut guest = admission.open_connection(start, &"flood".into(), ());
        while admission.take(start, guest, ChargeKind::Lasting, 24 << 10) {
            admission.set_multiplexed(guest);
            guest = admission.open_connection(start, &"flood".into(), ());
        }
        let place = admission.wait(start, guest, ChargeKind::Lasting, 24 << 10, ());
        assert!(place.is_ok());
        let first = admission.poll(start + waited).pop_front();
        assert!(matches!(first, Some(AdmissionOutput::Evict(it)) if it.measure == expected));
    }
}

#[test]
fn a_stalled_request_is_evicted_if_the_waiter_fits_only_at_the_level_that_it_then_gets() {
    const MIB: usize = 1 << 20;
    // Without the stalled request, the owner has under half of the budget, or no other upload
    // is in progress.
    for (kind, others_bytes, stalled_bytes) in [
        (ChargeKind::Lasting, 8 * MIB, 4 * MIB),
        (ChargeKind::Upload, 10 * MIB, 2 * MIB),
    ] {
        let now = Instant::default();
        let mut admission = Admission::<&str, ()>::new(16 * MIB, Duration::ZERO);
        let [other, stalled, waiter] =
            [("a", "other"), ("b", "stalled"), ("b", "waiter")].map(|(address, name)| {
                let connection = admission.open_connection(now, &address.into(), address);
                admission.trust(connection, None);
                admission.open_request(connection, name)
            });
        assert!(admission.take(now, other, ChargeKind::Lasting, others_bytes));
        assert!(admission.take(now, stalled, kind, stalled_bytes));
        admission.await_client(now, stalled);
        assert!(admission.wait(now, waiter, kind, 5 * MIB, ()).is_ok());

        let now = now + OVERDUE;
        let first = admission.poll(now).pop_front();
        let is_evicted =
            matches!(first, Some(AdmissionOutput::Evict(it)) if it.handle == "stalled");
        assert!(is_evicted, "{kind:?}");
        admission.close(now, stalled);
        let next = admission.poll(now).pop_front();
        assert!(
            matches!(next, Some(AdmissionOutput::Granted(()))),
            "{kind:?}"
        );
    }
}

#[test]
fn a_guest_is_closed_for_an_overdraft_only_if_that_spares_the_response() {
    let (now, total) = (Instant::default(), 16 << 20);
    for (guest_bytes, response_bytes, victim) in [
        (128 << 10, 24 << 20, "response"),
        (10 << 20, 12 << 20, "guest"),
    ] {
        let mut admission = Admission::<&str, ()>::new(total, Duration::from_secs(1));
        let guest = admission.open_connection(now, &"guest".into(), "guest");
        let scrape = admission.open_request(guest, "scrape");
        admission.force(scrape, guest_bytes);
        let reader = admission.open_connection(now, &"reader".into(), "reader");
        admission.trust(reader, None);
        let response = admission.open_request(reader, "response");
        admission.force(response, response_bytes);
        let victims = admission.poll(now).into_iter().map(|output| match output {
            AdmissionOutput::Evict(eviction) => eviction.handle,
            AdmissionOutput::Granted(()) | AdmissionOutput::Refused(()) => "no eviction",
        });
        assert_eq!(Vec::from_iter(victims), [victim]);
    }
}

#[test]
fn results_that_fill_the_budget_may_all_wait_for_the_memory_to_send_them() {
    let now = Instant::default();
    let mut admission = Admission::<(), ()>::new(128 << 20, Duration::ZERO);
    let connection = admission.open_connection(now, &"lister".into(), ());
    admission.trust(connection, None);
    let results = Vec::from_iter(core::iter::from_fn(|| {
        let request = admission.open_request(connection, ());
        admission
            .take(now, request, ChargeKind::Brief, 256 << 10)
            .then_some(request)
    }));
    assert!(results.len() > 400);
    for request in results {
        assert!(
            admission
                .wait(now, request, ChargeKind::Brief, 128 << 10, ())
                .is_ok()
        );
    }
}
