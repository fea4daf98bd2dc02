//! The results of a member's rehearsal of a restart.

use serde::{Deserialize, Serialize};

/// Something that harms no open connection or file, but would stop a new one or a restart.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Obstacle {
    /// What it would stop.
    pub kind: ObstacleKind,
    /// The cause, for an operator.
    pub detail: String,
}

/// What an [`Obstacle`] would stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ObstacleKind {
    /// The member would not start.
    Start,
    /// The disk has too few free inodes for new files.
    Inodes,
    /// A client cannot connect at an advertised URL.
    ClientUrl,
    /// It would not rejoin, unless the operator has planned that.
    /// A later release's kinds count as this too.
    #[serde(other)]
    Change,
}

impl ObstacleKind {
    /// An obstacle of this kind.
    pub fn with(self, detail: impl Into<String>) -> Obstacle {
        Obstacle {
            kind: self,
            detail: detail.into(),
        }
    }
}
