//! Runs the Raft scenarios in `testdata/raft`. [`run_command`] lists the commands.

use std::fmt::Write as _;
use std::{fs, mem};

use quorate_core::{Config, Index, LogId, NodeId};

use super::cluster::{InFlightMessage, RaftCluster, vote_request};
use crate::fixtures::millis;
use crate::golden::{assert_script, testdata};

#[test]
fn scripts_produce_their_expected_output() {
    let files: Vec<_> = fs::read_dir(testdata("raft")).unwrap().collect();
    assert!(!files.is_empty(), "testdata/raft must contain scripts");
    for file in files {
        let mut cluster = RaftCluster::new(1, 0);
        assert_script(&file.unwrap().path(), |command| {
            run_command(&mut cluster, command)
        });
    }
}

/// Runs one command, polls all members, and returns the text of the results and outputs. The prefix
/// `quietly` suppresses that text.
fn run_command(cluster: &mut RaftCluster, command: &str) -> String {
    if let Some(command) = command.strip_prefix("quietly ") {
        run_command(cluster, command);
        return String::new();
    }
    let words: Vec<_> = command.split_whitespace().collect();
    let now = cluster.now;
    let (mut text, mut outputs) = (String::new(), Vec::new());
    match words[..] {
        ["cluster", ref options @ ..] => *cluster = new_cluster(options),
        ["status"] => text.extend(cluster.nodes().into_iter().map(|id| status(cluster, id))),

        // Time.
        ["settle"] => outputs = cluster.settle(),
        ["run", span] => outputs = cluster.run_for(millis(number(span))),
        ["advance", span] => cluster.advance_clock(millis(number(span))),
        ["timeout", node] => cluster.fire_election_timer(number(node)),
        ["elect", node] => cluster.elect(number(node)),

        // The network.
        ["deliver"] => cluster.deliver_all(),
        ["deliver", from, to] => {
            for sent in take_messages(cluster, from, to) {
                cluster.deliver(sent);
            }
        }
        ["drop"] => cluster.network.clear(),
        ["drop", from, to] => drop(take_messages(cluster, from, to)),
        ["isolate", node] => _ = cluster.isolated.insert(node_id(node)),
        ["reconnect", node] => _ = cluster.isolated.remove(&node_id(node)),
        // A candidate with an empty log requests a vote.
        ["vote", from, to, term] => {
            cluster.inject(
                number(from),
                number(to),
                number(term),
                vote_request(LogId::ZERO),
            );
        }

        // Requests. Several proposals are made without a poll in between.
        ["propose", node] => text = propose(cluster, node),
        ["propose", node, count] => text.extend((0..number(count)).map(|_| propose(cluster, node))),
        ["read", node, request] => {
            if let Err(error) = cluster.read(number(node), number(request)) {
                text = format!("{node} refuses: {error}\n");
            }
        }
        ["transfer", from, to] => cluster.raft_mut(number(from)).transfer(now, node_id(to)),
        ["shutdown", node] => cluster.raft_mut(number(node)).shutdown(now),

        // Disks and crashes.
        ["persist", node] => {
            if !cluster.persist(node_id(node)) {
                text = format!("{node} has nothing to write\n");
            }
        }
        ["full", node, is_full] => cluster
            .raft_mut(number(node))
            .disk_full(now, is_full == "yes"),
        ["trim", node, below] => cluster.raft_mut(number(node)).trim(Index(number(below))),
        ["crash", node] => cluster.crash(node_id(node)),
        ["restart", node] => cluster.restart(node_id(node)),
        ["corrupt", node, "after", index] => {
            let member = cluster.members.get_mut(&node_id(node)).unwrap();
            member.disk.corrupt_after(Index(number(index)));
        }
        _ => panic!("unknown command: {command}"),
    }
    outputs.extend(cluster.poll_all());
    for (node, output) in outputs {
        let term = cluster.raft(node.0).hard_state().term;
        writeln!(text, "n{node}@{term} {output}").unwrap();
    }
    text
}

fn new_cluster(options: &[&str]) -> RaftCluster {
    let (mut voters, mut learners, mut config) = (3, 0, Config::default());
    for option in options {
        let (name, value) = option
            .split_once('=')
            .expect("an option has the form name=value");
        match name {
            "nodes" => voters = number(value),
            "learners" => learners = number(value),
            "batch" => config.batch_entries_max = value.parse().unwrap(),
            "uncommitted" => config.uncommitted_bytes_max = value.parse().unwrap(),
            "log" => config.log_bytes_max = value.parse().unwrap(),
            _ => panic!("unknown option: {option}"),
        }
    }
    RaftCluster::with_config(config, voters, learners)
}

fn propose(cluster: &mut RaftCluster, node: &str) -> String {
    match cluster.propose(number(node)) {
        Ok(id) => format!("{node} appends {id}\n"),
        Err(error) => format!("{node} refuses: {error}\n"),
    }
}

fn take_messages(cluster: &mut RaftCluster, from: &str, to: &str) -> Vec<InFlightMessage> {
    let (from, to) = (node_id(from), node_id(to));
    let in_flight = mem::take(&mut cluster.network).into_iter();
    let (taken, others) = in_flight.partition(|sent| sent.from == from && sent.to == to);
    cluster.network = Vec::into(others);
    taken
}

fn status(cluster: &RaftCluster, node: NodeId) -> String {
    let Some(raft) = &cluster.members[&node].raft else {
        return format!("n{node} is down\n");
    };
    let leader = raft.leader().map_or("none".into(), |id| format!("n{id}"));
    let mut line = format!("{raft} last {} leader {leader}", raft.last());
    if let Some(target) = raft.repairing() {
        write!(line, " repairing to {target}").unwrap();
    }
    line + "\n"
}

fn node_id(word: &str) -> NodeId {
    NodeId(number(word))
}

/// Parses a number, a member such as `n7`, or a request such as `r7`.
fn number(word: &str) -> u64 {
    let digits = word.trim_start_matches(['n', 'r']);
    digits
        .parse()
        .unwrap_or_else(|_| panic!("expected a number: {word}"))
}
