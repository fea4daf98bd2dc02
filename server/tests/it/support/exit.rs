//! quoratectl's exit codes (see docs/quoratectl.md). Scripts depend on the numbers, so the tests do
//! not share the program's own constants.

/// Invalid arguments, a local error, or a refused member or auth change. In v3, a failed request.
pub(crate) const FAILURE: i32 = 1;
pub(crate) const NO_CONNECTION: i32 = 2;
pub(crate) const REQUEST_FAILED: i32 = 4;
/// A health report found a problem, or a member has not finished a purge.
pub(crate) const UNHEALTHY: i32 = 5;
pub(crate) const LOCK_LOST: i32 = 6;
/// The lock was not acquired within `--wait`.
pub(crate) const LOCK_BUSY: i32 = 7;
/// `undo` left some keys unrestored.
pub(crate) const INCOMPLETE: i32 = 8;

// As in a shell, these are 128 plus the number of SIGINT, SIGPIPE and SIGTERM.
pub(crate) const INTERRUPTED: i32 = 130;
pub(crate) const BROKEN_PIPE: i32 = 141;
pub(crate) const TERMINATED: i32 = 143;

/// The codes of v3 commands, where their meanings differ from those above.
pub(crate) mod v3 {
    pub(crate) const INVALID_INPUT: i32 = 3;
    pub(crate) const UNSUPPORTED: i32 = 4;
    pub(crate) const INTERRUPTED: i32 = 5;
    pub(crate) const BAD_ARGUMENTS: i32 = 128;
}
