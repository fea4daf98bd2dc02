//! Controls the comparison of state hashes; see [`quorate_core::hash_check`].

use std::time::Duration;

use quorate_core::NodeId;
use quorate_core::hash_check::Alarm;
use tokio::sync::oneshot;

use super::Node;
use crate::mailbox::{HashCheckMail, Mail};

impl Node {
    /// Lets peers compare their state hashes with this member's, from its applied index on.
    pub fn allow_hash_checks(&self) {
        self.send_to_hash_check(HashCheckMail::Start);
    }

    /// After [`Node::allow_hash_checks`], compares the state hash with every peer's now and at each
    /// `interval`. Returns once the connected peers are compared, or the member has stopped.
    pub async fn check_hashes(&self, interval: Option<Duration>) {
        let (done, settled) = oneshot::channel();
        self.send_to_hash_check(HashCheckMail::Schedule { interval, done });
        let _ = settled.await;
    }

    /// The `CORRUPT` alarm, as this member sees it.
    #[must_use]
    pub fn corruption(&self) -> Alarm {
        self.shared.corruption.borrow().clone()
    }

    /// Clears the alarm for `member`, or the unattributed one, until states are found to differ
    /// again.
    pub async fn disarm_corruption(&self, member: Option<NodeId>) {
        let (done, disarmed) = oneshot::channel();
        self.send_to_hash_check(HashCheckMail::Disarm { member, done });
        let _ = disarmed.await;
    }

    fn send_to_hash_check(&self, mail: HashCheckMail) {
        // A member that has stopped has nothing to compare.
        let _ = self.shared.inbox.send(Mail::HashCheck(mail));
    }
}
