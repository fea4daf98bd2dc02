//! Tests of the write-ahead log. They compare it with a model, also under the disk faults that
//! sim/README.md lists as D1 to D14.

mod corruption;
mod crashes;
mod logs;
mod purge;
mod recovery_check;
mod writing;
