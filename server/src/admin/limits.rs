//! `/admin/limits`: lists, sets and removes rules. Also their metrics.

use http::request::Parts;
use http::{Method, StatusCode};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_core::session::{Need, Permit};
use quorate_core::store::v3::KeyRange;
use quorate_core::store::{Allowance, Auth, AuthEdit, Rule, Subject};
use quorate_storage::metrics;
use serde_json::{Map, Value, json};

use super::history::{key_parameter, parameter, uncached};
use crate::admission::rules;
use crate::auth::driver::{proposed, try_catch_up};
use crate::http::body_reader::ByteBody;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::usage::RuleUse;

pub(crate) async fn serve(
    member: &Member,
    head: &Parts,
    body: impl ByteBody,
) -> Result<Reply, Failure> {
    let rules = match head.method {
        Method::GET => {
            let authorizer = member.authorizer(head);
            authorizer.admit_any(Need::User).await?;
            try_catch_up(&member.node).await;
            // Catching up may have enabled authentication or revoked a permission.
            visible(member, &authorizer.admit_any(Need::User).await?, |_| true).await
        }
        Method::PUT => {
            member.admit_root(head).await?;
            set(member, head, &member.read_json(head, body).await?).await?
        }
        Method::DELETE => {
            member.admit_root(head).await?;
            let subject = parse_subject(head)?;
            // The audit log has the response but not the query, so the response names the rule.
            try_catch_up(&member.node).await;
            let removed = describe(member, &subject).await;
            let missing = || Failure::missing("there is no rule for exactly this prefix or user");
            change(member, head, &|it| {
                it.remove_rule(&subject).ok_or_else(missing)
            })
            .await?;
            removed
        }
        _ => return Ok(reply::not_allowed("GET,PUT,DELETE")),
    };
    let document = format!("{}\n", json!({ "limits": rules }));
    Ok(uncached(reply::json(StatusCode::OK, document)))
}

pub(super) async fn visible(
    member: &Member,
    permit: &Permit,
    is_wanted: impl Fn(&Rule) -> bool,
) -> Vec<RuleUse> {
    let permissions = permit.auth().permissions(permit.user());
    let may_see = |rule: &Rule| match rule.prefix().map(|it| KeyRange::of_prefix(it)) {
        Some(keys) => permissions.can_read(&keys.key, &keys.end),
        None => permissions.is_root() || rule.user() == permit.user(),
    };
    let is_shown = |rule: &Rule| is_wanted(rule) && may_see(rule);
    rules::report(&member.node, permit.auth(), is_shown).await
}

async fn set(member: &Member, head: &Parts, body: &[u8]) -> Result<Vec<RuleUse>, Failure> {
    let subject = parse_subject(head)?;
    let fields: Map<String, Value> = serde_json::from_slice(body)
        .map_err(|_| Failure::bad("the body must be a JSON object, such as {\"keys\": 1000}"))?;
    let decide = |auth: &Auth| {
        let old = auth.rule(&subject).map(|rule| rule.allowance);
        let allowance = merge(old.unwrap_or_default(), &fields)?;
        let edit = auth.set_rule(subject.clone(), allowance);
        edit.map_err(|error| Failure::bad(error.to_string()))
    };
    change(member, head, &decide).await?;
    Ok(describe(member, &subject).await)
}

async fn describe(member: &Member, subject: &Subject) -> Vec<RuleUse> {
    let auth = member.node.auth();
    let is_named = |rule: &Rule| rule.subject == *subject;
    rules::report(&member.node, &auth, is_named).await
}

fn parse_subject(head: &Parts) -> Result<Subject, Failure> {
    let prefix = key_parameter(head, "prefix")?;
    let user = parameter(head, "user", "a name", |it| Some(it.to_owned()))?;
    match (prefix, user) {
        (Some(prefix), None) => Ok(Subject::Prefix(prefix.into())),
        (None, Some(user)) => Ok(Subject::User(user)),
        _ => Err(Failure::bad("name either ?prefix=BASE64 or ?user=NAME")),
    }
}

/// A number sets a limit, and `null` lifts it. The limits that are not named stay.
fn merge(mut allowance: Allowance, fields: &Map<String, Value>) -> Result<Allowance, Failure> {
    for (name, value) in fields {
        let limit = match name.as_str() {
            "bytes" => &mut allowance.bytes,
            "keys" => &mut allowance.keys,
            "callsPerSecond" => &mut allowance.calls_per_second,
            "bytesPerSecond" => &mut allowance.bytes_per_second,
            _ => {
                return Err(Failure::bad(format!(
                    "unknown field {name:.100}; use bytes, keys, callsPerSecond or bytesPerSecond"
                )));
            }
        };
        *limit = value.as_u64();
        if limit.is_none() && !value.is_null() {
            let message = format!("{name} must be a whole number from 0, or null for no limit");
            return Err(Failure::bad(message));
        }
    }
    Ok(allowance)
}

/// Commits the edit that `decide` computes, and calls it again if users, roles or rules change
/// first. An edit without an effect is not proposed, because it would raise the auth revision.
async fn change(
    member: &Member,
    head: &Parts,
    decide: &(dyn Fn(&Auth) -> Result<AuthEdit, Failure> + Sync),
) -> Result<(), Failure> {
    let (node, authorizer) = (&member.node, member.authorizer(head));
    let failed = |error| Failure::busy(format!("cannot change the rule: {error}"));
    node.catch_up().await.map_err(failed)?;
    node.v3_ready().await.map_err(|error| {
        let message = format!("rules need v3, which is not active yet: {error}");
        Failure::new(StatusCode::CONFLICT, message)
    })?;
    let _turn = node.auth_turn().await.map_err(failed)?;
    let propose = |permit: Permit| async move {
        let edit = decide(permit.auth())?;
        if matches!(&edit, AuthEdit::Grants(role, new) if permit.auth().grants(role) == new) {
            return Ok(Ok(()));
        }
        Ok::<_, Failure>(node.propose(permit.edit(vec![edit])).await.map(drop))
    };
    let result = authorizer.run(Need::Root, propose, proposed).await??;
    result.map_err(failed)
}

type Labels = Vec<(&'static str, String)>;

metrics! {
    struct Metrics {
        allowed: Family<Labels, Gauge> => "quorate_rule_limit", "Quota or rate of a rule";
        used: Family<Labels, Gauge> => "quorate_rule_used", "Use of a rule's quota";
        waiting: Family<Labels, Gauge>
            => "quorate_rule_waiting", "Calls that wait for a rule's rate";
        admitted: Family<Labels, Counter>
            => "quorate_rule_admitted", "Calls and bytes that a rule's rate admitted";
        delayed: Family<Labels, Counter>
            => "quorate_rule_delayed", "Calls that waited for a rule's rate";
        refused: Family<Labels, Counter>
            => "quorate_rule_refused", "Calls that a rule's quota or rate refused";
    }
}

pub(super) fn register_metrics(registry: &mut Registry, rules: &[RuleUse]) {
    if rules.is_empty() {
        return;
    }
    let all = Metrics::registered(registry);
    for rule in rules {
        let labels = vec![("id", rule.id.to_string()), ("rule", rule.label.clone())];
        let with_unit = |unit: &str| [labels.clone(), vec![("unit", unit.to_owned())]].concat();
        for (family, labels, value) in [
            (&all.allowed, with_unit("bytes"), rule.bytes),
            (&all.allowed, with_unit("keys"), rule.keys),
            (&all.allowed, with_unit("calls/s"), rule.calls_per_second),
            (&all.allowed, with_unit("bytes/s"), rule.bytes_per_second),
            (&all.used, with_unit("bytes"), rule.used_bytes),
            (&all.used, with_unit("keys"), rule.used_keys),
            (&all.waiting, labels.clone(), Some(rule.waiting)),
        ] {
            if let Some(value) = value {
                (family.get_or_create(&labels)).set(value.try_into().unwrap_or(i64::MAX));
            }
        }
        for (family, labels, value) in [
            (&all.admitted, with_unit("calls"), rule.admitted),
            (&all.admitted, with_unit("bytes"), rule.admitted_bytes),
            (&all.delayed, labels.clone(), rule.delayed),
            (&all.refused, labels.clone(), rule.refused),
        ] {
            family.get_or_create(&labels).inc_by(value);
        }
    }
}
