//! The result of sending a request to one member.

use std::io;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;

use crate::http1::causes;

/// The body of a member's response, in any HTTP version.
pub type ResponseBody = BoxBody<Bytes, io::Error>;

/// Why one member did not respond.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct AttemptError {
    pub(super) reason: String,
    pub(super) may_have_arrived: bool,
}

impl AttemptError {
    pub(super) fn new(error: &(dyn std::error::Error + 'static), may_have_arrived: bool) -> Self {
        Self {
            reason: causes(error),
            may_have_arrived,
        }
    }
}
