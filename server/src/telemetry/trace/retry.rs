//! Decides whether and when a failed export is repeated, by the rules of OTLP.

use std::time::Duration;

use prost::Message;
use prost_reflect::prost_types::{self, Any};
use quorate_util::Backoff;
use tonic::{Code, Status};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));

/// `google.rpc.Status`, without its code and message.
#[derive(Message)]
struct Details {
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    delay: Option<prost_types::Duration>,
}

/// The pause after `status`, which follows so many earlier `failures`. `None` if it is final.
pub(super) fn pause(status: &Status, failures: u32) -> Option<Duration> {
    let requested = requested_pause(status);
    let is_temporary = matches!(
        status.code(),
        Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unavailable
            | Code::DataLoss
    ) || status.code() == Code::ResourceExhausted && requested.is_some();
    let backoff = BACKOFF.after(failures).next_jittered();
    is_temporary.then(|| backoff.max(requested.unwrap_or_default()))
}

fn requested_pause(status: &Status) -> Option<Duration> {
    let mut details = Details::decode(status.details()).ok()?.details.into_iter();
    let info = details.find(|it| it.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let delay = RetryInfo::decode(&*info.value).ok()?.delay;
    delay.unwrap_or_default().try_into().ok()
}
