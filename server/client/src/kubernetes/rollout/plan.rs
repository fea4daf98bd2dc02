//! Decides which pod a rolling update replaces next.
//!
//! A ready member is stopped only while all others are ready. One that is down may be replaced
//! earlier, because the update may be what repairs it.

use std::time::Duration;

/// An outage that lasts this long is not just an election.
const OUTAGE_MIN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    /// The pod is terminating, or has not been created again yet.
    Absent,
    Stopped,
    Unready,
    /// Kubernetes reports it ready, but it does not respond as a ready voter. Kubernetes takes
    /// most of a minute to notice a lost node.
    Unconfirmed,
    Ready,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Pod {
    pub(super) is_updated: bool,
    pub(super) health: Health,
}

#[derive(Debug)]
pub(super) struct View {
    /// The desired pods, by ordinal.
    pub(super) pods: Vec<Pod>,
    /// Whether no surplus pod is left, and all others have been ready for `minReadySeconds`.
    pub(super) is_settled: bool,
    pub(super) outage: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Replace(usize),
    /// Waits for this pod, or for the StatefulSet to settle.
    Wait(Option<usize>),
}

pub(super) fn decide(view: &View) -> Next {
    let pods = &view.pods;
    let count = |health| pods.iter().filter(|pod| pod.health == health).count();
    let updated = || pods.iter().filter(|pod| pod.is_updated);
    let may_replace = |pod: &Pod| match pod.health {
        Health::Absent | Health::Unconfirmed => false,
        // A stopped pod may recover by itself. If an updated pod is stopped too, the new template
        // may be the cause, so do not give it to another pod.
        Health::Stopped => updated().all(|it| it.health != Health::Stopped),
        // An unready pod may still vote. Replace it only if the quorum does not need it, or if
        // there is no quorum to lose.
        Health::Unready => {
            count(Health::Ready) > pods.len() / 2 && updated().all(|it| it.health == Health::Ready)
                || count(Health::Unready) == pods.len() && view.outage >= OUTAGE_MIN
        }
        Health::Ready => view.is_settled && count(Health::Ready) == pods.len(),
    };
    let next = pods
        .iter()
        .rposition(|it| !it.is_updated && may_replace(it));
    let awaited = || pods.iter().rposition(|pod| pod.health != Health::Ready);
    next.map_or_else(|| Next::Wait(awaited()), Next::Replace)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is the initial of a pod's health, with `c` for unconfirmed. Updated pods have
    /// capitals.
    fn view(pods: &str, outage_seconds: u64) -> View {
        let pod = |letter: char| Pod {
            is_updated: letter.is_uppercase(),
            health: match letter.to_ascii_lowercase() {
                'a' => Health::Absent,
                's' => Health::Stopped,
                'u' => Health::Unready,
                'c' => Health::Unconfirmed,
                _ => Health::Ready,
            },
        };
        View {
            pods: pods.chars().map(pod).collect(),
            is_settled: true,
            outage: Duration::from_secs(outage_seconds),
        }
    }

    #[test]
    fn a_serving_member_is_stopped_only_while_all_others_serve() {
        use Next::{Replace, Wait};

        for (pods, outage_seconds, expected) in [
            ("r", 0, Replace(0)),
            ("rrr", 0, Replace(2)),
            ("rrR", 0, Replace(1)),
            ("rra", 0, Wait(Some(2))),
            ("rrU", 0, Wait(Some(2))),
            ("RRR", 0, Wait(None)),
            // A member is down before the update, or fails during it.
            ("srr", 0, Replace(0)),
            ("urr", 0, Replace(0)),
            ("crr", 0, Wait(Some(0))),
            ("arr", 0, Wait(Some(0))),
            ("Srr", 0, Wait(Some(0))),
            ("Srrrr", 0, Wait(Some(0))),
            ("SrR", 0, Wait(Some(0))),
            // The new template does not start.
            ("srS", 0, Wait(Some(2))),
            ("urrrS", 0, Wait(Some(4))),
            ("uuS", 600, Wait(Some(2))),
            // An election, and a cluster that only the update can repair.
            ("uur", 0, Wait(Some(1))),
            ("uuu", 10, Wait(Some(2))),
            ("uuu", 60, Replace(2)),
            ("uuU", 70, Replace(1)),
            ("ssU", 0, Replace(1)),
        ] {
            assert_eq!(decide(&view(pods, outage_seconds)), expected, "{pods}");
        }
        let mut unsettled = view("rrR", 0);
        unsettled.is_settled = false;
        assert_eq!(decide(&unsettled), Wait(None));
    }
}
