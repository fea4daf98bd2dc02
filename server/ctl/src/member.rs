//! `member` and `move-leader` through the HTTP API: change the membership, and transfer leadership.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use http::{Method, Uri};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Member, Request, Response};
use crate::error::{Error, Result, required};
use crate::options::Options;
use crate::output::{self, double_quoted, errln, outln, printable};
use crate::survey::priorities;
use crate::switchover::{self, Step};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The addition may have to wait for an election, or for the activation of a new cluster format.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the members
    List,
    /// Add a member and print the settings to start it with
    Add {
        name: Option<String>,
        peer_url: Option<String>,
        /// Keep it a non-voting learner until `member promote`
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member
    Remove {
        /// Name or ID
        member: Option<String>,
    },
    /// Change a member's peer URLs
    Update {
        id: Option<String>,
        peer_urls: Option<String>,
    },
    /// Make a learner a voter
    Promote {
        /// Name or ID
        member: String,
    },
    /// Make a voter a learner, which keeps its data
    Demote {
        /// Name or ID
        member: String,
    },
    /// Make these members the voters, and all others learners
    Switchover {
        /// Names or IDs
        #[arg(required = true)]
        members: Vec<String>,
        /// Do not ask before lowering the number of voters
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove a failed member and add its replacement
    Replace(Replace),
}

#[derive(Args)]
pub(crate) struct Replace {
    /// Name or ID of the failed member
    member: String,
    /// The same as --peer-urls
    peer_url: Option<String>,
    /// Comma-separated peer URLs of the replacement [default: those of the failed member]
    #[arg(long, value_name = "URLS", conflicts_with = "peer_url")]
    peer_urls: Option<String>,
    /// Name of the replacement [default: that of the failed member]
    #[arg(long)]
    name: Option<String>,
    /// Replace the member even though it is healthy
    #[arg(long)]
    force: bool,
}

#[derive(Args)]
pub(crate) struct MoveLeader {
    /// Name or ID of the new leader
    member: String,
}

#[derive(Clone, Copy)]
enum Settings {
    /// The settings of etcdctl's v2 `member add`, which leaves out the member's own peer URLs.
    Etcdctl,
    Complete,
}

struct Cluster {
    client: Client,
    members: Vec<Member>,
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let mut cluster = Cluster::connect(options).await?;
        match self {
            Self::List => cluster.list().await,
            Self::Add {
                name,
                peer_url,
                learner,
            } => {
                let usage = "Provide a name and a single member peerURL";
                let (name, urls) = required(name.zip(peer_url), usage)?;
                check_name(&name)?;
                let urls = peer_urls(&urls)?;
                cluster
                    .add(&name, &urls, learner, Settings::Etcdctl)
                    .await?;
                if let Some(other) = cluster.members.iter().find(|other| other.name == name) {
                    errln!(
                        "Warning: member {} already has this name; remove it first, or start the \
                         new member under another name",
                        other.id
                    );
                }
                Ok(())
            }
            Self::Remove { member } => {
                let member = required(member, "Provide a single member ID")?;
                let found = find(&cluster.members, &member)?.ok_or_else(|| {
                    Error::new(format!(
                        "Couldn't find a member in the cluster with an ID of {member}."
                    ))
                })?;
                cluster.remove(&found.id).await
            }
            Self::Update {
                id,
                peer_urls: urls,
            } => {
                let usage = "Provide an ID and a list of comma separated peerURL \
                             (0xabcd http://example.com,http://example1.com)";
                let (id, urls) = required(id.zip(urls), usage)?;
                let request = cluster
                    .client
                    .members_request(Method::PUT, &format!("/{id}"));
                let request = request.json(&json!({ "peerURLs": peer_urls(&urls)? }));
                cluster.client.execute(request).await?;
                let text = format!("Updated member with ID {id} in cluster");
                options.print(&text, &json!({ "updated": id }));
                Ok(())
            }
            Self::Promote { member } => {
                let id = &cluster.find(&member)?.id;
                Step::Promote.request(&cluster.client, id).await?;
                options.print(
                    &format!("Promoted member {id} to voter"),
                    &json!({ "promoted": id }),
                );
                Ok(())
            }
            Self::Demote { member } => {
                let id = &cluster.find(&member)?.id;
                Step::Demote.request(&cluster.client, id).await?;
                options.print(
                    &format!("Demoted member {id} to learner"),
                    &json!({ "demoted": id }),
                );
                let others = cluster.members.iter().filter(|it| it.id != *id);
                if others.filter(|it| !it.is_learner).count() < 3 {
                    errln!("Warning: fewer than three voters are left, so none of them may fail");
                }
                Ok(())
            }
            Self::Switchover { members, yes } => {
                let ids = members.iter().map(|it| Ok(cluster.find(it)?.id.clone()));
                switchover::run(&cluster.client, &ids.collect::<Result<_>>()?, yes).await
            }
            Self::Replace(replace) => replace.run(&mut cluster).await,
        }
    }
}

impl Cluster {
    async fn connect(options: &Options) -> Result<Self> {
        let client = Client::connect(options).await?;
        let members = client.members().await?;
        Ok(Self { client, members })
    }

    fn find(&self, name_or_id: &str) -> Result<&Member> {
        find(&self.members, name_or_id)?.ok_or_else(|| {
            Error::new(format!(
                "no member has the name or ID {name_or_id:?}; see `quoratectl member list`"
            ))
        })
    }

    async fn leader(&self) -> Result<Member> {
        self.client
            .send(self.client.members_request(Method::GET, "/leader"))
            .await?
            .json()
    }

    /// Prints the list even without a leader, which is when operators need it most.
    async fn list(&self) -> Result<()> {
        let leader = self.leader().await.map(|leader| leader.id);
        let leader_id = leader.as_ref().ok();
        let members = match self.client.is_moving() {
            true => &self.client.advertised_members().await?,
            false => &self.members,
        };
        let priorities = if self.client.is_quorate() && self.client.options().json {
            priorities(self.client.options(), &self.members).await
        } else {
            BTreeMap::new()
        };
        let line = |member: &Member| {
            let Member { id, name, .. } = member;
            let (peers, clients) = (member.peer_urls.join(","), member.client_urls.join(","));
            let is_leader = leader_id == Some(id);
            let learner = if member.is_learner {
                " isLearner=true"
            } else {
                ""
            };
            printable(&if name.is_empty() {
                format!("{id}[unstarted]: peerURLs={peers}{learner}")
            } else {
                format!(
                    "{id}: name={name} peerURLs={peers} clientURLs={clients} \
                     isLeader={is_leader}{learner}"
                )
            })
        };
        let lines: Vec<_> = members.iter().map(line).collect();
        let mut document = json!({ "leader": leader_id, "members": members });
        for (index, member) in self.members.iter().enumerate() {
            if let Some(&priority) = priorities.get(&member.id) {
                document["members"][index]["leaderPriority"] = priority.into();
            }
        }
        self.client.options().print(&lines.join("\n"), &document);
        leader
            .map(drop)
            .map_err(|error| Error::new(format!("Failed to get leader:  {error}")))
    }

    async fn add(
        &self,
        name: &str,
        urls: &[String],
        is_learner: bool,
        settings: Settings,
    ) -> Result<()> {
        let body = json!({ "peerURLs": urls, "isLearner": is_learner });
        let request = self.client.members_request(Method::POST, "").json(&body);
        let added = Member {
            name: name.to_owned(),
            ..self.client.send(request).await?.json()?
        };
        let mut members: Vec<_> = self.members.iter().chain([&added]).collect();
        // IDs are hexadecimal without leading zeros, so this is numeric order.
        members.sort_by_key(|&member| (member.id.len(), &member.id));
        let entries = members.into_iter().flat_map(|member| {
            member
                .peer_urls
                .iter()
                .map(|url| format!("{}={url}", member.label()))
        });
        let initial_cluster = entries.collect::<Vec<_>>().join(",");
        let advertised = match settings {
            Settings::Etcdctl => String::new(),
            Settings::Complete => format!(
                "ETCD_INITIAL_ADVERTISE_PEER_URLS={}\n",
                double_quoted(&added.peer_urls.join(","))
            ),
        };
        let text = format!(
            "Added member named {name} with ID {} to cluster\n\n\
             ETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\n\
             {advertised}ETCD_INITIAL_CLUSTER_STATE=\"existing\"",
            added.id,
            double_quoted(name),
            double_quoted(&initial_cluster),
        );
        self.client.options().print(
            &text,
            &json!({ "added": added, "initialCluster": initial_cluster }),
        );
        Ok(())
    }

    async fn remove(&self, id: &str) -> Result<()> {
        let request = self
            .client
            .members_request(Method::DELETE, &format!("/{id}"));
        self.client.execute(request).await.map_err(|error| {
            Error::new(format!(
                "Received an error trying to remove member {id}: {error}"
            ))
        })?;
        self.client.options().print(
            &format!("Removed member {id} from cluster"),
            &json!({ "removed": id }),
        );
        Ok(())
    }
}

impl Replace {
    async fn run(self, cluster: &mut Cluster) -> Result<()> {
        // A removal cannot be undone, so every check comes first.
        let old = cluster.find(&self.member)?.clone();
        cluster.members.retain(|member| member.id != old.id);
        let name = self
            .name
            .or((!old.name.is_empty()).then(|| old.name.clone()));
        let name = required(
            name,
            "the member never started, so its replacement needs --name",
        )?;
        check_name(&name)?;
        let urls = self
            .peer_urls
            .or(self.peer_url)
            .as_deref()
            .map_or(Ok(old.peer_urls.clone()), peer_urls)?;
        let conflicts = |other: &&Member| {
            other.name == name || other.peer_urls.iter().any(|url| urls.contains(url))
        };
        if let Some(other) = cluster.members.iter().find(conflicts) {
            return Err(Error::new(format!(
                "member {} already has that name or peer URL",
                other.label()
            )));
        }
        let is_pending = |other: &&Member| other.name.is_empty() && !other.is_learner;
        if let Some(other) = cluster.members.iter().find(is_pending) {
            return Err(Error::new(format!(
                "member {} has not started yet; start or remove it first",
                other.id
            )));
        }
        let health = cluster.client.send_to_member(&old, Request::health());
        if !self.force && health.await.and_then(Response::success).is_ok() {
            return Err(Error::new(format!(
                "member {} is healthy; use --force to replace it anyway",
                old.label()
            )));
        }

        cluster.remove(&old.id).await?;
        let deadline = Instant::now() + REPLACE_TIMEOUT;
        // Repeating the addition is safe, because a peer URL can be added only once.
        while let Err(error) = cluster
            .add(&name, &urls, old.is_learner, Settings::Complete)
            .await
        {
            if !error.is_transient() || Instant::now() >= deadline {
                return Err(Error::new(format!(
                    "the member was removed, but adding its replacement failed: {error}\n\
                     Finish with: quoratectl --api v3 member add {} --peer-urls {}{}",
                    double_quoted(&name),
                    double_quoted(&urls.join(",")),
                    if old.is_learner { " --learner" } else { "" },
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        errln!("Start the replacement with these settings and an empty data directory.");
        Ok(())
    }
}

impl MoveLeader {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let cluster = Cluster::connect(options).await?;
        let to = cluster.find(&self.member)?;
        let from = cluster.leader().await?;
        let request = cluster
            .client
            .members_request(Method::PUT, "/leader")
            .json(&json!({ "id": to.id }));
        let response = if options.no_sync {
            cluster.client.send(request).await
        } else {
            cluster.client.send_to_member(&from, request).await
        };
        response?.success()?;
        if options.is_json() {
            output::json(&json!({ "from": from.id, "to": to.id }));
        } else if from.id == to.id {
            outln!("{} is already the leader", to.label());
        } else {
            outln!(
                "Leadership transferred from {} to {}",
                from.label(),
                to.label()
            );
        }
        warn_of_priority(options, &cluster.members, &to.id).await;
        Ok(())
    }
}

/// Warns if a member with a higher priority will take the leadership from `leader_id`.
pub(crate) async fn warn_of_priority(options: &Options, members: &[Member], leader_id: &str) {
    let priorities = priorities(options, members).await;
    let of = |id: &str| priorities.get(id).copied().unwrap_or(0);
    let preferred = members.iter().max_by_key(|it| of(&it.id));
    if let Some(member) = preferred.filter(|it| of(&it.id) > of(leader_id)) {
        errln!(
            "Warning: leadership will move to {} once that has been healthy for ten election \
             timeouts or more, because its --leader-priority is {} and the new leader's is {}",
            printable(member.label()),
            of(&member.id),
            of(leader_id)
        );
    }
}

/// Finds a member by its ID, or else by a name that no other member has.
pub(crate) fn find<'a>(members: &'a [Member], name_or_id: &str) -> Result<Option<&'a Member>> {
    if let Some(member) = members.iter().find(|member| member.id == name_or_id) {
        return Ok(Some(member));
    }
    let mut named = members.iter().filter(|member| member.label() == name_or_id);
    match (named.next(), named.next()) {
        (Some(first), Some(second)) => Err(Error::new(format!(
            "members {} and {} are both named {name_or_id:?}; use an ID",
            first.id, second.id
        ))),
        (member, _) => Ok(member),
    }
}

pub(crate) fn peer_urls(list: &str) -> Result<Vec<String>> {
    let check = |url: &str| {
        // The count allows only the two slashes after the scheme: no path, query or user.
        let is_valid = url.parse::<Uri>().is_ok_and(|uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.port().is_some()
                && url.matches(['/', '?', '#', '@']).count() == "//".len()
        });
        is_valid.then(|| url.to_owned()).ok_or_else(|| {
            Error::new(format!(
                "invalid peer URL {url:?}: expected http[s]://HOST:PORT"
            ))
        })
    };
    list.split(',').map(str::trim).map(check).collect()
}

pub(crate) fn check_name(name: &str) -> Result<()> {
    if name.is_empty() || name.contains([',', '=']) {
        return Err(Error::new(format!(
            "invalid member name {name:?}: it must not be empty or contain , or ="
        )));
    }
    Ok(())
}
