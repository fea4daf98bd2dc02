//! Gathers the facts for [`quorate_core::start`], from the options, the data directory and the
//! peers. Everything here blocks, and changes no file.

use std::io;
use std::path::Path;

use quorate_core::membership::{Identity, Membership};
use quorate_core::start::{
    self, Action, Address, Decision, Facts, Flags, Force, Need, Peer, PeerState,
};
use quorate_storage::replaced::Successor;
use tracing::{info, warn};

use crate::config::Options;
use crate::error::StartError;
use crate::origin::Origin;
use crate::storage::directory::contents::Contents;
use crate::transport::probe::{self, Response};

/// Finds out what [`start`](crate::start) would do. Its methods block.
///
/// ```
/// use quorate_core::start::Action;
/// use quorate_runtime::{Inspection, Options};
///
/// let mut inspection = Inspection::new(Options::new("missing"));
/// assert_eq!(inspection.decide()?.action(), Action::Bootstrap);
/// # Ok::<(), quorate_runtime::StartError>(())
/// ```
#[derive(Debug)]
pub struct Inspection {
    /// What is known so far. The caller may add facts of its own.
    pub facts: Facts,
    options: Options,
    contents: Contents,
    /// Read together with the log.
    membership: Option<Membership>,
    /// The cluster that a queried peer has put in the place of this member's.
    pub(crate) successor: Option<Successor>,
}

impl Inspection {
    /// Reads the small files of the data directory.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let contents = Contents::read(&options);
        let mut facts = Facts::default();
        facts.flags = flags(&options);
        facts.directory = contents.facts.clone();
        Self {
            facts,
            options,
            contents,
            membership: None,
            successor: None,
        }
    }

    /// Gathers whichever facts the decision needs.
    ///
    /// # Errors
    /// A peer must be asked, and the peer TLS files are invalid.
    pub fn decide(&mut self) -> Result<Decision, StartError> {
        loop {
            match start::decide(&self.facts) {
                Ok(decision) => return Ok(decision),
                Err(need) => self.gather(need)?,
            }
        }
    }

    /// Gathers one fact, even if it is known.
    ///
    /// # Errors
    /// As for [`Inspection::decide`].
    pub fn gather(&mut self, need: Need) -> Result<(), StartError> {
        match need {
            Need::Log => {
                let (contents, path) = (&self.contents, &self.options.data_dir);
                let read = (contents.enrollment.as_ref()).map(|it| contents.read_log(path, it));
                let (log, membership) = read.unzip();
                (self.facts.log, self.membership) = (Some(log.unwrap_or_default()), membership);
            }
            Need::Address => self.facts.address = Some(self.query_own_urls()?),
            Need::Peers => self.facts.peers = Some(self.query_peers()?),
        }
        Ok(())
    }

    /// Logs a decision in one line.
    pub fn log(&self, decision: Decision) {
        let (action, reason) = (decision.action(), decision.explain(&self.facts));
        let data_dir = &self.facts.directory.path;
        if action == Action::Force || decision.warning(&self.facts).is_some() {
            warn!(%action, data_dir, "{reason}");
        } else {
            info!(%action, data_dir, "{reason}");
        }
    }

    /// The error for a decision to refuse.
    #[must_use]
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "no other has its own variant"
    )]
    pub fn into_error(self, decision: Decision) -> StartError {
        if let (Decision::Unusable, Some(error)) = (decision, self.contents.obstacle) {
            return error;
        }
        let Options { data_dir, name, .. } = self.options;
        let doing = match decision {
            Decision::NothingToJoin => return StartError::Unformatted { path: data_dir },
            Decision::AlreadyBootstrapped => return StartError::NotFounded { member: name },
            Decision::Replaced | Decision::AmbiguousForce => "start on",
            _ if self.options.force_new_cluster => "force a new cluster from",
            _ => "start on",
        };
        let cause = io::Error::other(decision.explain(&self.facts));
        StartError::io(doing, Path::new(&self.facts.directory.path), cause)
    }

    fn query(&self, urls: &[String], is_patient: bool) -> Result<Vec<Response>, StartError> {
        let (listen, tls) = (&self.options.peer_listen, &self.options.peer_tls);
        probe::query(
            urls,
            listen,
            tls,
            &self.options.peer_tls_options,
            is_patient,
        )
    }

    fn query_own_urls(&self) -> Result<Address, StartError> {
        let Some(enrollment) = &self.contents.enrollment else {
            return Ok(Address::Other);
        };
        let latest = (self.membership.as_ref()).and_then(|it| it.members().get(&enrollment.node));
        let responses = self.query(
            latest.map_or(&enrollment.me.peer_urls, |it| &it.peer_urls),
            false,
        )?;
        let is_original = |response: &Response| match response {
            Response::Hello { sender, .. } => sender.disk == enrollment.me.disk,
            // It does not say who it is, and two members with one identity could lose writes.
            Response::Incompatible => true,
            Response::Silence | Response::Own | Response::Starting => false,
        };
        Ok(if responses.iter().any(is_original) {
            Address::Original
        } else if responses.iter().any(|it| matches!(it, Response::Own)) {
            Address::Own
        } else {
            Address::Other
        })
    }

    fn query_peers(&mut self) -> Result<Vec<Peer>, StartError> {
        let targets = self.targets();
        let urls = Vec::from_iter(targets.iter().flat_map(|it| it.urls.clone()));
        // A survivor that is missed would serve beside this one.
        let mut responses = self
            .query(&urls, self.options.force_new_cluster)?
            .into_iter();
        let peers = targets.into_iter().map(|mut target| {
            for (url, response) in target.urls.into_iter().zip(&mut responses) {
                if target.peer.state == PeerState::Absent {
                    target.peer.url = url;
                    self.describe(&mut target.peer, target.identity.as_ref(), response);
                }
            }
            target.peer
        });
        Ok(peers.collect())
    }

    fn describe(&mut self, peer: &mut Peer, listed: Option<&Identity>, response: Response) {
        peer.state = self.state_of(&response, listed);
        peer.is_position_unknown = matches!(response, Response::Incompatible);
        let Response::Hello {
            sender,
            cluster_id,
            replaces,
            committed,
            ..
        } = response
        else {
            return;
        };
        (peer.cluster_id, peer.committed) = (cluster_id, committed.unwrap_or_default());
        peer.is_position_unknown = committed.is_none();
        let is_listed = listed.is_some_and(|it| (it.disk, it.key) == (sender.disk, sender.key));
        if let Some(id) = cluster_id
            && is_listed
            && replaces == Some(self.facts.directory.cluster_id)
        {
            peer.sends_notice = true;
            self.successor = Some(Successor::new(id, sender.name));
        }
    }

    fn targets(&self) -> Vec<Target> {
        let (Some(enrollment), Some(membership)) = (&self.contents.enrollment, &self.membership)
        else {
            let target = |url: &String| Target {
                urls: vec![url.clone()],
                ..Target::default()
            };
            return self.options.other_urls().map(target).collect();
        };
        let others = (membership.members().iter()).filter(|&(&id, _)| id != enrollment.node);
        let targets = others.map(|(&id, member)| {
            let peer = Peer {
                is_voter: membership.configuration().is_voter(id),
                has_lower_id: id < enrollment.node,
                ..Peer::default()
            };
            // If all addresses have changed, only the flags have the new ones.
            let listed =
                (member.identity.as_ref()).and_then(|it| self.options.cluster.get(&it.name));
            let moved = listed
                .into_iter()
                .flatten()
                .filter(|it| !member.peer_urls.contains(it));
            Target {
                peer,
                urls: member.peer_urls.iter().chain(moved).cloned().collect(),
                identity: member.identity.clone(),
            }
        });
        targets.collect()
    }

    fn state_of(&self, response: &Response, listed: Option<&Identity>) -> PeerState {
        let enrollment = self.contents.enrollment.as_ref();
        let own_token = enrollment.map_or(&self.options.token, |it| &it.bootstrap.token);
        match response {
            Response::Silence | Response::Own => PeerState::Absent,
            Response::Starting => PeerState::Starting,
            // Probably a member that is not upgraded yet. No cluster may be forced beside it.
            Response::Incompatible => PeerState::SameCluster,
            Response::Hello { sender, token, .. } => match token {
                Some(token) if token == own_token => PeerState::SameCluster,
                Some(token) if Origin::of_token(token).is_some() => PeerState::ForcedCluster,
                Some(_) => PeerState::OtherCluster,
                // A member's transport runs a moment before it knows its cluster.
                None if listed.is_some_and(|it| it.disk == sender.disk) => PeerState::Starting,
                None => PeerState::Absent,
            },
        }
    }
}

/// A member to query.
#[derive(Default)]
struct Target {
    peer: Peer,
    urls: Vec<String>,
    identity: Option<Identity>,
}

fn flags(options: &Options) -> Flags {
    Flags {
        lists_others: options.join && options.other_urls().next().is_some(),
        is_existing: options.join,
        permit: options.permit,
        force: match (options.force_new_cluster, options.forces_another_member) {
            (true, _) => Force::Here,
            (false, true) => Force::Elsewhere,
            (false, false) => Force::Off,
        },
        replaces: options.replaces_cluster,
        bumps_revision: options.bump_revision.is_some(),
        ..Flags::default()
    }
}
