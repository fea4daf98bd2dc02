//! Runs the recipe in docs/embedding.md for a whole server inside another program.

use std::error::Error;
use std::ffi::OsString;

use quorate::config::{self, Invocation};
use quorate::server::Server;
use quorate::telemetry::logging::LogLevel;

async fn serve(flags: &[&str], stop: impl Future<Output = ()>) -> Result<(), Box<dyn Error>> {
    let flags = flags.iter().copied().map(OsString::from);
    let Invocation::Serve(mut options) = config::parse(flags, [])? else {
        return Err("these flags do not start a server".into());
    };
    // Otherwise the server may handle SIGHUP, to reload its certificates.
    options.ignore_sighup();
    let server = Server::start(&options, LogLevel::fixed()).await?;
    Ok(server.run(stop).await?)
}

#[tokio::test]
async fn the_recipe_starts_and_stops_a_server() {
    let directory = tempfile::tempdir().unwrap();
    let flags = [
        "--listen-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--wal-segment-bytes=4MiB",
        "--disk-reserve-bytes=0",
        "--data-dir",
        directory.path().to_str().unwrap(),
    ];
    serve(&flags, async {}).await.unwrap();
}

#[test]
fn the_manual_quotes_the_recipe() {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/embedding.md");
    let manual = std::fs::read_to_string(manual).unwrap();
    let (_, section) = manual.split_once("## Embed the server").unwrap();
    let (_, code) = section.split_once("```rust\n").unwrap();
    let (code, _) = code.split_once("```").unwrap();
    assert!(include_str!("mod.rs").contains(code), "{code}");
}
