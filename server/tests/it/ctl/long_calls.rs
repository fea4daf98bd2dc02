//! Calls that outlast quoratectl's timeout, against a mock of a member.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderValue, Response};
use prost::Message as _;
use quorate_proto as pb;
use tokio::net::{TcpListener, TcpStream};

use super::Ctl;

/// Has committed the entry 8, and answers only health checks and Status.
async fn start_member(applied: u64) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, applied));
        }
    });
    address
}

async fn serve(stream: TcpStream, applied: u64) -> Result<(), h2::Error> {
    let (mut connection, mut calls) = (h2::server::handshake(stream).await?, Vec::new());
    let status = pb::StatusResponse {
        raft_index: 8,
        raft_applied_index: applied,
        ..Default::default()
    };
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        if let Some((_, "Check" | "Status")) = request.uri().path().rsplit_once('/') {
            // A short message's varint length is also the last byte of gRPC's prefix.
            let message = [vec![0; 4], status.encode_length_delimited_to_vec()].concat();
            let mut body = respond.send_response(Response::new(()), false)?;
            body.send_data(message.into(), false)?;
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from(0));
            body.send_trailers(trailers)?;
        }
        calls.push((request, respond));
    }
    Ok(())
}

#[tokio::test]
async fn a_delete_that_times_out_says_whether_it_is_still_being_applied() {
    for (applied, goes_on) in [(7, true), (8, false)] {
        let ctl = Ctl::new(&[start_member(applied).await]);
        let finished = ctl.exits("--api v3 del --prefix /", 1).await;
        let error = &finished.stderr;
        assert!(error.contains("may have been applied"), "{error}");
        assert_eq!(error.contains("still being applied"), goes_on, "{error}");
    }
}
