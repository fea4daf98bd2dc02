//! `member` and `move-leader` through the v3 API, with etcdctl's arguments and output.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use quorate_client::v3::Client;
use quorate_proto as pb;
use quorate_util::endpoint::uses_tls;

use super::context::Context;
use super::input::number_error;
use super::kv::is_serializable;
use super::print::{Format, Printer, Response, Text};
use crate::error::{Error, Result};
use crate::locate::{converted, known_members};
use crate::member::{check_name, find, peer_urls, warn_of_priority};
use crate::options::Options;
use crate::output::{self, double_quoted, errln, outln};
use crate::survey::priorities;

const HEADINGS: [&str; 7] = [
    "ID",
    "STATUS",
    "NAME",
    "PEER ADDRS",
    "CLIENT ADDRS",
    "IS LEARNER",
    "PRIORITY",
];

#[derive(Subcommand)]
pub(super) enum Command {
    /// List the members
    List {
        /// `l` for a list that a quorum confirms, or `s` for one member's, which may be stale
        #[arg(long, value_name = "l|s", default_value = "l")]
        consistency: String,
    },
    /// Add a member and print the settings to start it with
    Add {
        name: String,
        /// Comma-separated peer URLs of the new member
        #[arg(long = "peer-urls")]
        urls: String,
        /// Keep it a non-voting learner until `member promote`
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member
    Remove {
        /// Name or ID
        member: String,
    },
    /// Change a member's peer URLs
    Update {
        /// Name or ID
        member: String,
        /// Comma-separated peer URLs
        #[arg(long = "peer-urls")]
        urls: String,
    },
    /// Make a learner a voter
    Promote {
        /// Name or ID
        member: String,
    },
}

#[derive(Args)]
pub(super) struct MoveLeader {
    /// Name or ID of the new leader
    member: String,
}

impl Command {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let printer = context.printer;
        if !matches!(self, Self::List { .. }) {
            printer.require(&[Format::Protobuf])?;
        }
        let client = context.connect().await?;
        match self {
            Self::List { consistency } if is_serializable(&consistency)? => {
                print_list(context, &known_members(&client).await?).await;
            }
            Self::List { .. } => return list(&client, context).await,
            Self::Add {
                name,
                urls,
                learner,
            } => {
                check_name(&name)?;
                let request = pb::MemberAddRequest {
                    peer_ur_ls: peer_urls(&urls)?,
                    is_learner: learner,
                };
                print_added(printer, &name, &client.call(request).await?);
            }
            Self::Remove { member } => {
                let id = resolve(&client, &member).await?;
                let response = client.call(pb::MemberRemoveRequest { id }).await?;
                printer.confirmation(&response, changed(id, "removed from", &response));
            }
            Self::Update { member, urls } => {
                let id = resolve(&client, &member).await?;
                let peer_ur_ls = peer_urls(&urls)?;
                let response = client
                    .call(pb::MemberUpdateRequest { id, peer_ur_ls })
                    .await?;
                printer.confirmation(&response, changed(id, "updated in", &response));
            }
            Self::Promote { member } => {
                let id = resolve(&client, &member).await?;
                let response = client.call(pb::MemberPromoteRequest { id }).await?;
                printer.confirmation(&response, changed(id, "promoted in", &response));
            }
        }
        Ok(())
    }
}

/// Each member knows only its own priority, so the endpoints are not enough.
fn synced(context: &Context) -> Options {
    let mut options = context.options.clone();
    options.no_sync = false;
    options
}

/// The ID that an argument names. An unknown ID is left for the server to refuse.
async fn resolve(client: &Client, name_or_id: &str) -> Result<u64> {
    let request = pb::MemberListRequest { linearizable: true };
    let members = converted(&client.call(request).await?);
    let id = find(&members, name_or_id)?.map_or(name_or_id, |member| &member.id);
    u64::from_str_radix(id, 16).map_err(|error| {
        let error = number_error("ParseUint", id, &error);
        Error::bad_arguments(format!(
            "bad member ID arg ({error}), expecting ID in Hex or a member's name"
        ))
    })
}

fn changed(id: u64, change: &str, response: &impl Response) -> String {
    let cluster = response.header().unwrap_or_default().cluster_id;
    format!("Member {id:16x} {change} cluster {cluster:16x}")
}

fn print_added(printer: Printer, name: &str, response: &pb::MemberAddResponse) {
    let added = response.member.clone().unwrap_or_default();
    let simple = |text: &mut Text| {
        let entries = response.members.iter().flat_map(|member| {
            let name = if member.id == added.id {
                name
            } else {
                &member.name
            };
            member
                .peer_ur_ls
                .iter()
                .map(move |url| format!("{name}={url}"))
        });
        let change = if added.is_learner && text.is_3_7 {
            "added as learner to"
        } else {
            "added to"
        };
        text.line(changed(added.id, change, response));
        text.line("");
        for (variable, value) in [
            ("NAME", name),
            ("INITIAL_CLUSTER", &entries.collect::<Vec<_>>().join(",")),
            ("INITIAL_ADVERTISE_PEER_URLS", &added.peer_ur_ls.join(",")),
            ("INITIAL_CLUSTER_STATE", "existing"),
        ] {
            text.line(format_args!("ETCD_{variable}={}", double_quoted(value)));
        }
    };
    printer.response(response, simple, |_| {});
}

/// Prints the list even without a quorum, which is when operators need it most.
async fn list(client: &Client, context: &Context) -> Result<()> {
    let request = pb::MemberListRequest { linearizable: true };
    let error = match client.call(request).await {
        Ok(response) => {
            print_list(context, &response).await;
            return Ok(());
        }
        Err(status) => Error::from(status),
    };
    if error.is_transient()
        && let Ok(response) = known_members(&client.clone().without_retries()).await
    {
        errln!("Warning: no quorum has confirmed this list");
        print_list(context, &response).await;
    }
    Err(error)
}

async fn print_list(context: &Context, response: &pb::MemberListResponse) {
    let printer = context.printer;
    // Scripts parse the other formats, so only the table gains a column.
    let priorities = if printer.format == Format::Table {
        priorities(&synced(context), &converted(response)).await
    } else {
        BTreeMap::new()
    };
    let headings = &HEADINGS[..HEADINGS.len() - usize::from(priorities.is_empty())];
    let row = |member: &pb::Member| {
        let status = if member.name.is_empty() {
            "unstarted"
        } else {
            "started"
        };
        let id = format!("{:x}", member.id);
        let priority = priorities.get(&id).map(ToString::to_string);
        let cells = [
            id,
            status.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
            priority.unwrap_or_default(),
        ];
        cells[..headings.len()].to_vec()
    };
    let fields = |text: &mut Text| {
        for member in &response.members {
            text.id_field("ID", member.id);
            text.quoted_field("Name", &member.name);
            for (name, urls) in [
                ("PeerURL", &member.peer_ur_ls),
                ("ClientURL", &member.client_ur_ls),
            ] {
                urls.iter().for_each(|url| text.quoted_field(name, url));
            }
            text.field("IsLearner", member.is_learner);
            text.line("");
        }
    };
    match printer.format {
        Format::Simple | Format::Table => {
            printer.rows(headings, &Vec::from_iter(response.members.iter().map(row)));
        }
        Format::Json if printer.hex && printer.is_3_7() => {
            let header = response.header.unwrap_or_default();
            let own = [
                ("cluster_id", header.cluster_id),
                ("member_id", header.member_id),
            ];
            let ids = response.members.iter().map(|it| ("ID", it.id)).chain(own);
            let to_hex = |json: String, (name, id): (&str, u64)| {
                json.replace(
                    &format!(r#""{name}":{id},"#),
                    &format!(r#""{name}":"{id:x}","#),
                )
            };
            outln!("{}", ids.fold(super::print::to_json(response), to_hex));
        }
        Format::Json if printer.hex => outln!("{}", json_with_hex_ids(response)),
        Format::Json | Format::Fields | Format::Protobuf => {
            printer.response(response, |_| {}, fields);
        }
    }
}

/// etcdctl 3.5 has a separate layout for this, with its own spelling of `clientURLs`.
fn json_with_hex_ids(response: &pb::MemberListResponse) -> String {
    let member = |member: &pb::Member| {
        format!(
            r#"{{"ID":"{:x}","name":{},"peerURLs":{},"clientURLS":{}}}"#,
            member.id,
            output::to_json(&member.name),
            output::to_json(&member.peer_ur_ls),
            output::to_json(&Some(&member.client_ur_ls).filter(|urls| !urls.is_empty())),
        )
    };
    let members = Vec::from_iter(response.members.iter().map(member)).join(",");
    let header = response.header.unwrap_or_default();
    let header = format!(
        r#"{{"cluster_id":"{:x}","member_id":"{:x}","raft_term":{}}}"#,
        header.cluster_id, header.member_id, header.raft_term
    );
    format!(r#"{{"header":{header},"members":[{members}]}}"#)
}

impl MoveLeader {
    /// Only the leader accepts the request. It is found among the endpoints, or else the members.
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        context.printer.require(&[Format::Protobuf])?;
        let client = context.connect().await?;
        let target_id = resolve(&client, &self.member).await?;
        let status = client.call(pb::StatusRequest {}).await?;
        let members = known_members(&client).await?;
        let leader = members.members.iter().filter(|it| it.id == status.leader);
        let advertised = leader.flat_map(|member| &member.client_ur_ls);
        // Credentials that were meant for TLS must not travel without it.
        let allows_http = client.urls().iter().any(|url| !uses_tls(url));
        let advertised = advertised.filter(|url| allows_http || uses_tls(url));
        for url in client.urls().iter().chain(advertised) {
            let member = client.at(url).without_retries();
            let Ok(status) = member.call(pb::StatusRequest {}).await else {
                continue;
            };
            let id = status.header.unwrap_or_default().member_id;
            if id == status.leader {
                let response = member.call(pb::MoveLeaderRequest { target_id }).await?;
                let line = format!("Leadership transferred from {id:x} to {target_id:x}");
                context.printer.confirmation(&response, line);
                let target = format!("{target_id:x}");
                warn_of_priority(&synced(context), &converted(&members), &target).await;
                return Ok(());
            }
        }
        Err(Error::new(
            "cannot reach the leader; add its client URL to --endpoints",
        ))
    }
}
