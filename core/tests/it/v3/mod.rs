//! Tests of the v3 data model, on a store alone and through replicas.

mod cluster;
mod history;
mod kv;
mod mixed;
mod overload;
mod purge;
mod requests;
mod rows;
mod space;
mod test_store;
mod work;
