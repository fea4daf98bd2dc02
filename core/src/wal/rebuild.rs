//! Rebuilds a corrupt or missing segment list from the segments.
//!
//! The newest segment that has a record is the active one. An older one belongs to the log if it
//! closes at the position where the next opens. That can bring back trimmed segments, which is
//! harmless. The list's repair target is lost, so the result leaves a doubt (see `recover`).

use alloc::vec::Vec;

use super::files::Files;
use super::frame;
use super::list::List;
use super::record::{EMPTY_BYTES, Kind};
use super::seals::Seals;
use super::segment::{Listed, SegmentImage, generation_of, segment_name};

/// Returns `None` unless the segments are readable, and show where the log ends.
pub(super) fn rebuild_list<F: Files>(files: &F) -> Option<List> {
    // Without the seals, more than one file is lost, as in a copy that was interrupted.
    Seals::load(files).newest?;
    let names = files.list().ok()?;
    let mut generations = Vec::from_iter(names.iter().filter_map(|name| generation_of(name)));
    generations.sort_unstable();
    let mut segments = Vec::new();
    let mut start = None;
    for generation in generations.into_iter().rev() {
        let listed = Listed {
            generation,
            bytes: files.len(&segment_name(generation)).ok()?,
            cut: None,
        };
        let image = SegmentImage::read(files, &listed).ok()?;
        if !image.is_intact() || !image.bytes.len().is_multiple_of(frame::ALIGNMENT) {
            return None;
        }
        let Some((last, end)) = image.records(0).last().transpose().ok()? else {
            continue;
        };
        let is_closed = last.kind == Kind::Close;
        match start {
            // The log went on in a segment that is gone or empty, or this one is truncated.
            None if is_closed || is_truncated(&image, generation, end) => return None,
            Some(next) if !is_closed || last.after != next => break,
            Some(_) | None => {}
        }
        let (opening, _) = image.record(0).ok()??;
        start = Some(opening.after);
        segments.push(listed);
    }
    segments.reverse();
    Some(List {
        start: start?,
        segments,
        held: None,
    })
}

/// Whether the file has lost its end, which may have had records after the offset `end`. Only the
/// list knew its length, but every write leaves room for a closing record, even an interrupted one.
fn is_truncated(image: &SegmentImage, generation: u64, end: usize) -> bool {
    let used = if frame::begins(&image.bytes, generation, end) {
        frame::claimed_end(&image.bytes, generation, end)
    } else {
        end
    };
    image.bytes.len() < used.saturating_add(EMPTY_BYTES)
}
