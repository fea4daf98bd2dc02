//! An etcd-compatible server for tests, without a container or an installed program.
//!
//! [`TestServer`] runs a complete one-member quorate cluster in the test's process. It serves
//! etcd's v3 API over gRPC and JSON, and the v2 API. Any etcd client works; for Rust we recommend
//! [`etcd-client`](https://docs.rs/etcd-client):
//!
//! ```
//! use quorate_testing::TestServer;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let server = TestServer::start().await?;
//! let mut client = etcd_client::Client::connect(server.endpoints(), None).await?;
//!
//! client.put("greeting", "hello", None).await?;
//! let response = client.get("greeting", None).await?;
//! assert_eq!(response.kvs()[0].value_str()?, "hello");
//! # Ok(())
//! # }
//! ```
//!
//! - Each server has a temporary directory, and ports that the kernel assigns, so tests can run
//!   in parallel. It needs about 20 file descriptors, so `ulimit -n 1024` allows about 40 servers.
//! - Rust never drops a `static`, so a server in one leaves its directory behind.
//! - The server has its own threads. It works with any async runtime, and keeps serving while the
//!   test blocks its thread or pauses tokio's clock.
//! - It installs no logger or signal handler, and reads no `ETCD_*` or `QUORATE_*` variable. Its
//!   logs go to the global `tracing` subscriber, if the test has set one.

#![forbid(unsafe_code)]

mod error;
mod member;
mod test_server;

pub use error::Error;
// For quorate's own tests, which pause the server's clock and block its threads.
#[doc(hidden)]
pub use member::Member;
pub use test_server::TestServer;
