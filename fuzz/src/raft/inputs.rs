//! Turns each kind of input into one that a real driver could pass at that moment.

use arbitrary::{Result, Unstructured};
use quorate_core::membership::{ClusterFormat, MembershipChange};
use quorate_core::replica::{Input, InputKind};
use quorate_core::store::{Consistency, Query, v3};
use quorate_core::{Duration, Index, Instant, NodeId, V2Index, WriteSeq};
use quorate_core_testing::{Member as _, handshakes};

use super::member::Member;
use super::settings::draw_policy;
use crate::narrow::{narrow_command, narrow_keys, narrow_request, small_number, small_revision};

/// The most operations in a transaction, as with the server's default flags.
const TXN_OPS_MAX: usize = 128;

/// The number of v3 watch streams.
const STREAMS: u64 = 2;

/// The work of the cluster for an input that involves a second member.
pub(super) enum Exchange {
    Message,
    Snapshot(Transfer),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Transfer {
    NeverStarts,
    Interrupted,
    Completes,
}

impl Member {
    /// Passes an input of this kind if one is possible, or leaves that to the cluster.
    pub(super) fn pass(
        &mut self,
        now: Instant,
        kind: InputKind,
        data: &mut Unstructured<'_>,
    ) -> Result<Option<Exchange>> {
        let input = match kind {
            InputKind::Receive => return Ok(Some(Exchange::Message)),
            InputKind::SnapshotSent => return Ok(Some(Exchange::Snapshot(Transfer::NeverStarts))),
            InputKind::SnapshotStarted => {
                return Ok(Some(Exchange::Snapshot(Transfer::Interrupted)));
            }
            InputKind::SnapshotReceived => {
                return Ok(Some(Exchange::Snapshot(Transfer::Completes)));
            }

            // Requests.
            InputKind::Propose => {
                let mut command = data.arbitrary()?;
                narrow_command(&mut command);
                let request = self.new_request();
                Some(Input::Propose { request, command })
            }
            InputKind::Read => Some(self.draw_read(data)?),
            InputKind::Call => self.draw_call(data)?,
            InputKind::ChangeMembership => Some(Input::ChangeMembership {
                change: self.draw_change(data)?,
                request: self.new_request(),
            }),
            InputKind::TransferLeadership => Some(Input::TransferLeadership {
                to: self.draw_node(data)?,
                request: self.new_request(),
            }),
            InputKind::Cancel => Some(Input::Cancel {
                request: self.used_request(data.arbitrary()?),
            }),
            InputKind::CacheView => self.view.take().map(|it| Input::CacheView(Box::new(it))),

            // Watches.
            InputKind::Watch => {
                let (filter, since) = data.arbitrary::<(_, Option<u64>)>()?;
                let credit = data.int_in_range(0..=3)?;
                Some(Input::Watch {
                    watch: self.watchers.open_v2(credit),
                    filter,
                    since: since.map(|index| V2Index(small_number(index))),
                    credit,
                })
            }
            InputKind::WatchV3 => Some(self.draw_watch_v3(data)?),
            InputKind::Credit => {
                let (watch, events) = (self.watchers.used(data.arbitrary()?), data.arbitrary()?);
                self.watchers.on_credit(watch, events);
                Some(Input::Credit { watch, events })
            }
            InputKind::ReclaimCredit => {
                let (watch, bytes) = (self.watchers.used_v3(data.arbitrary()?), data.arbitrary()?);
                watch.map(|watch| Input::ReclaimCredit { watch, bytes })
            }
            InputKind::OmitPreviousValues => Some(Input::OmitPreviousValues {
                watch: self.watchers.used(data.arbitrary()?),
            }),
            InputKind::Progress => Some(Input::Progress {
                watch: self.watchers.used(data.arbitrary()?),
            }),
            InputKind::Unwatch => {
                let watch = self.watchers.used(data.arbitrary()?);
                self.watchers.close(watch);
                Some(Input::Unwatch { watch })
            }
            InputKind::StreamProgress => Some(Input::StreamProgress {
                stream: data.int_in_range(1..=STREAMS)?,
            }),
            InputKind::CloseStream => {
                let stream = data.int_in_range(1..=STREAMS)?;
                self.watchers.close_stream(stream);
                Some(Input::CloseStream { stream })
            }

            // The ends of disk jobs.
            InputKind::Persisted => match data.ratio(1_u8, 8)? {
                // Repeats an old acknowledgement.
                true => Some(Input::Persisted {
                    through: WriteSeq(data.int_in_range(0..=self.driver.disk.log.seq.0)?),
                }),
                false => self.finish_write(),
            },
            InputKind::Checkpointed => self.finish_checkpoint(),
            InputKind::CheckpointFailed => (self.driver.checkpoint_in_flight.take())
                .map(|changes| Input::CheckpointFailed { changes }),
            InputKind::CheckpointProgress => {
                let (done, total) = data.arbitrary()?;
                self.during_checkpoint(Input::CheckpointProgress { done, total })
            }
            InputKind::CheckpointAwaitsSpace => {
                self.during_checkpoint(Input::CheckpointAwaitsSpace)
            }
            InputKind::HistoryRead => (self.read_slice(data.arbitrary()?))
                .map(|(slice, events)| Input::HistoryRead { slice, events }),
            InputKind::HistoryReadFor => self.read_slice_for_keys(data.arbitrary()?),
            InputKind::HistorySearched => self.search_history(data.arbitrary()?),
            InputKind::LogPurged => self.purge_log(data.arbitrary()?),
            InputKind::Purged => self
                .tables_purge
                .take()
                .map(|index| Input::Purged { index }),

            // The state of the disk.
            InputKind::ValuesRead => self.read_values(data.arbitrary()?),
            InputKind::ValuesLost => {
                let can_be_cold = self.driver.replica.store().cluster_format() >= ClusterFormat::V6;
                can_be_cold.then_some(Input::ValuesLost(data.arbitrary()?))
            }
            InputKind::DiskFull => Some(Input::DiskFull(data.arbitrary()?)),
            InputKind::DiskPressure => Some(Input::DiskPressure(data.arbitrary()?)),
            InputKind::HistoryEvicted => {
                let slice = self.replica().store().slices().next();
                let saved =
                    slice.filter(|it| self.driver.disk.checkpoint.slices.contains_key(&it.id));
                saved.map(|it| Input::HistoryEvicted {
                    through: it.last_index,
                })
            }
            InputKind::CheckpointNow => Some(Input::CheckpointNow),
            InputKind::CheckpointCorrupt => Some(Input::CheckpointCorrupt),
            InputKind::LogCorrupt => Some(Input::LogCorrupt),
            InputKind::SnapshotUnreadable => Some(Input::SnapshotUnreadable),
            InputKind::DirectoryLost => Some(Input::DirectoryLost),
            InputKind::LogLost => Some(Input::LogLost),
            InputKind::DirectoryReturned => Some(Input::DirectoryReturned),

            // Reports on peers, which may all be wrong.
            InputKind::PeerConnected => {
                let id = self.replica().raft().id();
                handshakes(self.bootstrap(), id).nth(data.int_in_range(0..=1)?)
            }
            InputKind::Unreachable => Some(Input::Unreachable {
                peer: self.draw_node(data)?,
            }),
            InputKind::PeerGone => Some(Input::PeerGone {
                peer: self.draw_node(data)?,
            }),
            InputKind::PeersDown => {
                let peers = [self.draw_node(data)?, self.draw_node(data)?];
                let count = data.int_in_range(0..=peers.len())?;
                Some(Input::PeersDown(peers.into_iter().take(count).collect()))
            }
            InputKind::RoundTrip => Some(Input::RoundTrip {
                peer: self.draw_node(data)?,
                time: Duration::from_micros(data.arbitrary::<u32>()?.into()),
            }),
            InputKind::Removed => Some(Input::Removed),
            InputKind::Corrupt => Some(Input::Corrupt(data.arbitrary()?)),

            InputKind::SetPolicy => Some(Input::SetPolicy(draw_policy(data)?)),
            InputKind::Deadline => Some(Input::Deadline),
            InputKind::Shutdown => Some(Input::Shutdown),
        };
        if let Some(input) = input {
            self.handle_input(now, input);
        }
        Ok(None)
    }

    fn draw_read(&mut self, data: &mut Unstructured<'_>) -> Result<Input> {
        let mut query: Query = data.arbitrary()?;
        if let Consistency::Local { at_least } = &mut query.consistency {
            at_least.0 = small_number(at_least.0);
        }
        let request = self.new_request();
        Ok(Input::Read { request, query })
    }

    fn draw_call(&mut self, data: &mut Unstructured<'_>) -> Result<Option<Input>> {
        let revision = self.replica().store().v3_revision() - data.int_in_range(-1..=3)?;
        let call: v3::Call = match data.int_in_range(0..=7)? {
            // `Arbitrary` skips this request.
            0 => v3::Request::Purge(revision).into(),
            // It would seldom produce a read that needs history.
            1 => v3::Request::Kv(v3::Op::Range(v3::Range {
                revision,
                ..v3::KeyRange::all().into()
            }))
            .into(),
            _ => {
                let mut call: v3::Call = data.arbitrary()?;
                narrow_request(&mut call.request);
                call
            }
        };
        let admitted: Option<u8> = data.arbitrary()?;
        let is_valid = call.request.validate(TXN_OPS_MAX).is_ok();
        Ok(is_valid.then(|| Input::Call {
            request: self.new_request(),
            call,
            admitted: admitted.map(|index| Index(u64::from(index % 4))),
        }))
    }

    /// A change for an initial member or for one of two other IDs. Added members never start.
    fn draw_change(&self, data: &mut Unstructured<'_>) -> Result<MembershipChange> {
        use MembershipChange::{Add, Claim, Demote, Promote, Remove, UpdateUrls};
        let mut change = match data.ratio(1_u8, 6)? {
            // `Arbitrary` skips this change.
            true => Demote {
                id: data.arbitrary()?,
            },
            false => data.arbitrary()?,
        };
        if let Add { id, .. }
        | Claim { id, .. }
        | Promote { id }
        | Demote { id }
        | Remove { id }
        | UpdateUrls { id, .. } = &mut change
        {
            *id = self.narrow_node_id(NodeId(id.0 % 8));
        }
        Ok(change)
    }

    fn draw_watch_v3(&mut self, data: &mut Unstructured<'_>) -> Result<Input> {
        let mut filter: v3::Watch = data.arbitrary()?;
        narrow_keys(&mut filter.keys);
        filter.start_revision = small_revision(filter.start_revision);
        let (stream, credit) = (data.int_in_range(1..=STREAMS)?, data.arbitrary::<u16>()?);
        Ok(Input::WatchV3 {
            stream,
            watch: self.watchers.open_v3(stream),
            filter,
            credit: credit.into(),
        })
    }

    fn draw_node(&self, data: &mut Unstructured<'_>) -> Result<NodeId> {
        Ok(self.narrow_node_id(NodeId(data.arbitrary::<u8>()?.into())))
    }

    fn during_checkpoint(&self, input: Input) -> Option<Input> {
        self.driver.checkpoint_in_flight.is_some().then_some(input)
    }
}
