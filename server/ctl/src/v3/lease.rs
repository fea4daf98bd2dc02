//! `lease`: grants, renews, inspects and revokes leases, with etcdctl's output.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use quorate_client::v3::CallError;
use quorate_proto as pb;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::context::Context;
use super::input::integer;
use super::long_calls;
use super::print::{Format, Printer, Response, Text, header_members};
use crate::error::{Error, Result, exit};
use crate::output::{self, errln, outln};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Subcommand)]
pub(super) enum Command {
    /// Create a lease and print its ID
    Grant {
        /// Time to live in seconds
        ttl: String,
    },
    /// End a lease and delete its keys
    Revoke { id: String },
    /// Show the remaining time of a lease
    Timetolive {
        id: String,
        /// Also list its keys
        #[arg(long)]
        keys: bool,
    },
    /// List all leases
    List,
    /// Renew a lease until interrupted
    KeepAlive {
        id: String,
        /// Renew it once and exit
        #[arg(long)]
        once: bool,
    },
}

impl Command {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        context.printer.require(Format::USUAL)?;
        match self {
            Self::Grant { ttl } => grant(context, &ttl).await,
            Self::Revoke { id } => {
                let id = parse_id(&id)?;
                let client = context.connect().await?;
                let response = long_calls::delete(&client, pb::LeaseRevokeRequest { id }).await;
                let response = response.map_err(|status| failed("revoke", status))?;
                let line = format!("lease {id:016x} revoked");
                context.printer.confirmation(&response, line);
                Ok(())
            }
            Self::Timetolive { id, keys } => time_to_live(context, parse_id(&id)?, keys).await,
            Self::List => list(context).await,
            Self::KeepAlive { id, once } => keep_alive(context, parse_id(&id)?, once).await,
        }
    }
}

fn parse_id(text: &str) -> Result<i64> {
    integer(text, 16).map_err(|error| {
        Error::bad_arguments(format!("bad lease ID arg ({error}), expecting ID in Hex"))
    })
}

fn failed(verb: &str, error: CallError) -> Error {
    Error::new(format!("failed to {verb} lease ({})", Error::from(error)))
}

/// etcdctl gives these commands the exit code of a failed connection for any failed call.
fn call_failed(error: CallError) -> Error {
    Error::from(error).with_exit(exit::NO_CONNECTION)
}

/// `members` holds the JSON fields that follow the header's fields in the same object.
fn print(
    printer: Printer,
    response: &impl Response,
    simple: impl FnOnce(&mut Text),
    fields: impl FnOnce(&mut Text),
    members: &str,
) {
    if printer.format != Format::Json {
        return printer.response(response, simple, fields);
    }
    let header = header_members(response.header());
    printer.text(|text| text.line(format_args!("{{{header}{members}}}")));
}

fn id_and_ttl(text: &mut Text, id: i64, ttl: i64) {
    text.lease_field("ID", id);
    text.field("TTL", ttl);
}

async fn grant(context: &Context, ttl: &str) -> Result<()> {
    let ttl = integer(ttl, 10).map_err(|it| Error::bad_arguments(format!("bad TTL ({it})")))?;
    let client = context.connect().await?;
    let response = client.call(pb::LeaseGrantRequest { ttl, id: 0 }).await;
    let response = response.map_err(|status| failed("grant", status))?;
    let (id, ttl, error) = (response.id, response.ttl, output::to_json(&response.error));
    print(
        context.printer,
        &response,
        |text| text.line(format_args!("lease {id:016x} granted with TTL({ttl}s)")),
        |text| id_and_ttl(text, id, ttl),
        &format!(r#""ID":{id},"TTL":{ttl},"Error":{error}"#),
    );
    Ok(())
}

async fn time_to_live(context: &Context, id: i64, keys: bool) -> Result<()> {
    let client = context.connect().await?;
    let response = client.call(pb::LeaseTimeToLiveRequest { id, keys }).await;
    let response = response.map_err(call_failed)?;
    let (ttl, granted) = (response.ttl, response.granted_ttl);
    let simple = |text: &mut Text| {
        if (ttl, granted) == (-1, 0) {
            return text.line(format_args!("lease {id:016x} already expired"));
        }
        let line = format!("lease {id:016x} granted with TTL({granted}s), remaining({ttl}s)");
        let names = response.keys.join(&b' ');
        match keys {
            true => text.raw_line(&[line.as_bytes(), b", attached keys([", &names, b"])"].concat()),
            false => text.line(line),
        }
    };
    let fields = |text: &mut Text| {
        id_and_ttl(text, id, ttl);
        text.field("GrantedTTL", granted);
        response
            .keys
            .iter()
            .for_each(|key| text.quoted_field("Key", key));
    };
    let encoded: Vec<_> = response
        .keys
        .iter()
        .map(|key| STANDARD.encode(key))
        .collect();
    let encoded = output::to_json(&Some(encoded).filter(|keys| !keys.is_empty()));
    let members = format!(r#""id":{id},"ttl":{ttl},"granted-ttl":{granted},"keys":{encoded}"#);
    print(context.printer, &response, simple, fields, &members);
    Ok(())
}

async fn list(context: &Context) -> Result<()> {
    let client = context.connect().await?;
    let response = client.call(pb::LeaseLeasesRequest {}).await;
    let response = response.map_err(call_failed)?;
    let ids = || response.leases.iter().map(|lease| lease.id);
    let objects: Vec<_> = ids().map(|id| format!(r#"{{"id":{id}}}"#)).collect();
    print(
        context.printer,
        &response,
        |text| {
            text.line(format_args!("found {} leases", objects.len()));
            ids().for_each(|id| text.line(format_args!("{id:016x}")));
        },
        |text| ids().for_each(|id| text.lease_field("ID", id)),
        &format!(r#""leases":[{}]"#, objects.join(",")),
    );
    Ok(())
}

async fn keep_alive(context: &Context, id: i64, once: bool) -> Result<()> {
    let (mut client, printer) = (context.connect().await?, context.printer);
    let request = pb::LeaseKeepAliveRequest { id };
    let mut response = client.call(request).await.map_err(call_failed)?;
    while response.ttl > 0 {
        let ttl = response.ttl;
        print(
            printer,
            &response,
            |text| text.line(format_args!("lease {id:016x} keepalived with TTL({ttl})")),
            |text| id_and_ttl(text, id, ttl),
            &format!(r#""ID":{id},"TTL":{ttl}"#),
        );
        if once {
            return Ok(());
        }
        let (now, ttl) = (Instant::now(), u32::try_from(ttl).unwrap_or(u32::MAX));
        let ttl = Duration::from_secs(ttl.into());
        client = client.with_attempt_timeout(ttl / 5);
        sleep_until(now + ttl / 3).await;
        let renewal = async {
            loop {
                match client.call(request).await.map_err(call_failed) {
                    Err(error) if error.is_transient() => sleep(RETRY_PAUSE).await,
                    result => return result,
                }
            }
        };
        // Scripts take the exit as the loss of the lease, so it must not wait for an outage to end.
        let Ok(renewed) = timeout_at(now + ttl, renewal).await else {
            errln!("Warning: the cluster did not confirm a renewal within the TTL");
            break;
        };
        response = renewed?;
    }
    if once {
        let error = Error::new("etcdserver: requested lease not found");
        return Err(error.with_exit(exit::NO_CONNECTION));
    }
    if printer.format == Format::Simple {
        outln!("lease {id:016x} expired or revoked.");
    }
    Ok(())
}
