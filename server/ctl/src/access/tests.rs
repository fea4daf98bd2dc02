//! Tests the file format, and the promises about every step of a plan on a model of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use proptest::collection::{btree_map, btree_set};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use quorate_core::store::Allowance;

use super::file::{Declaration, Document};
use super::plan::{self, PasswordChange, Planner, Step};
use super::rules::{Mode, Permissions, Range, Rules, Subject};

const KEYS: [&[u8]; 7] = [b"\0", b"/", b"/a", b"/b", b"0", b"no\n", b"\xff"];
const CHANGES: [PasswordChange; 2] = [PasswordChange::InPlace, PasswordChange::Recreate];
const USERS: [&str; 4] = ["root", "alice", "null", "1e3: #"];
const ROLES: [&str; 3] = ["app", "~", "é\u{1b}"];

fn range() -> impl Strategy<Value = Range> {
    let end = prop_oneof![Just(&b""[..]), select(&KEYS[..])];
    let range = (select(&KEYS[..]), end).prop_map(|(key, end)| Range::new(key, end));
    range.prop_filter("it has keys", |it| !it.is_empty())
}

fn rules() -> impl Strategy<Value = Rules> {
    let name = |names: &'static [&str]| select(names).prop_map(str::to_owned);
    let mode = select(&[Mode::Read, Mode::Write, Mode::Readwrite][..]);
    let roles = btree_map(name(&ROLES), btree_map(range(), mode, 0..6), 0..=3);
    let held = btree_set(name(&["app", "~", "é\u{1b}", "root"]), 0..3);
    let subject = prop_oneof![
        select(&KEYS[..]).prop_map(|it| Subject::Prefix(it.into())),
        name(&USERS).prop_map(Subject::User),
    ];
    let allowance = (1..3_u64, select(&[1, 1_000, 3 << 20][..])).prop_map(|it| Allowance {
        calls_per_second: Some(it.0),
        bytes_per_second: Some(it.1),
        ..Allowance::default()
    });
    let users = btree_map(name(&USERS), held, 0..=4);
    let all = (roles, users, btree_map(subject, allowance, 0..3));
    (prop::bool::weighted(0.8), all).prop_map(|(is_enabled, (roles, mut users, limits))| {
        for held in users.values_mut() {
            held.retain(|it| it == "root" || roles.contains_key(it));
        }
        Rules {
            is_enabled,
            roles,
            users,
            limits,
        }
    })
}

fn declare(rules: &Rules) -> Declaration {
    let yaml = serde_norway::to_string(&Document::new(rules, true)).unwrap();
    Declaration::parse(&yaml, Path::new("")).expect(&yaml)
}

#[test]
fn a_json_export_declares_the_same_keys_whatever_their_characters() {
    let rare = [
        '\u{2028}',
        '\u{2029}',
        '\u{feff}',
        '\u{fffe}',
        '\u{ffff}',
        '\u{10ffff}',
    ];
    for character in ('\0'..='\u{ff}').chain(rare) {
        let key = format!("/a {character} b").into_bytes();
        let permissions = Permissions::from([(Range::new(&key, b""), Mode::Read)]);
        let allowance = Allowance {
            keys: Some(1),
            ..Allowance::default()
        };
        let rules = Rules {
            is_enabled: false,
            roles: [("app".to_owned(), permissions)].into(),
            users: BTreeMap::new(),
            limits: [(Subject::Prefix(key), allowance)].into(),
        };
        let json = serde_json::to_string(&Document::new(&rules, true)).unwrap();
        let file = Declaration::parse(&json, Path::new("")).expect(&json);
        assert_eq!(file.roles, Some(rules.roles), "{json}");
        assert_eq!(file.limits, Some(rules.limits), "{json}");
    }
}

/// The keys that a user may read (`false`) and write (`true`).
fn rights(rules: &Rules, user: &str) -> BTreeSet<(&'static [u8], bool)> {
    let roles = rules.users.get(user).into_iter().flatten();
    let permissions = Vec::from_iter(roles.filter_map(|it| rules.roles.get(it)).flatten());
    let is_allowed = |&(key, writes): &(&[u8], bool)| {
        let is_inside = |Range { key: first, end }: &Range| match &end[..] {
            b"" => key == first,
            b"\0" => key >= &first[..],
            end => key >= &first[..] && key < end,
        };
        let other = if writes { Mode::Read } else { Mode::Write };
        let mut permissions = permissions.iter();
        !rules.is_enabled
            || rules.is_root(user)
            || permissions.any(|&(range, &mode)| mode != other && is_inside(range))
    };
    let keys = KEYS.into_iter().chain([&b"/a/x"[..], b"z", b"\xff\xff"]);
    let all = keys.flat_map(|key| [(key, false), (key, true)]);
    all.filter(is_allowed).collect()
}

/// Runs a step as a server does, and panics where that would refuse it.
fn run(rules: &mut Rules, step: Step, can_replace: bool) {
    let (users, roles) = (&mut rules.users, &mut rules.roles);
    match step {
        Step::Disable | Step::Enable => rules.is_enabled = step == Step::Enable,
        Step::AddUser(name) => assert!(users.insert(name, BTreeSet::new()).is_none()),
        Step::DeleteUser(name) => assert!(users.remove(&name).is_some()),
        Step::SetPassword(name) => assert!(users.contains_key(&name)),
        Step::GrantRole(user, role) => {
            assert!(role == "root" || roles.contains_key(&role));
            users.get_mut(&user).unwrap().insert(role);
        }
        Step::RevokeRole(user, role) => assert!(users.get_mut(&user).unwrap().remove(&role)),
        Step::AddRole(name) => assert!(roles.insert(name, Permissions::new()).is_none()),
        Step::DeleteRole(name) => {
            assert!(roles.remove(&name).is_some());
            users
                .values_mut()
                .for_each(|it| it.retain(|role| *role != name));
        }
        Step::Grant(role, range, mode) => {
            let permissions = roles.get_mut(&role).unwrap();
            if can_replace {
                permissions.remove(&range);
            }
            super::rules::permit(permissions, range, mode);
        }
        Step::Revoke(role, range, _) => {
            assert!(roles.get_mut(&role).unwrap().remove(&range).is_some());
        }
        Step::SetLimit(subject, allowance) => drop(rules.limits.insert(subject, allowance)),
        Step::RemoveLimit(subject) => assert!(rules.limits.remove(&subject).is_some()),
    }
}

fn steps(
    current: &Rules,
    wanted: &Rules,
    change: Option<PasswordChange>,
    replaces: bool,
) -> Vec<Step> {
    let planner = Planner {
        current,
        wanted,
        passwords: &BTreeMap::from_iter(change.map(|it| ("alice".to_owned(), it))),
        caller: None,
        can_replace: &|_| replaces,
    };
    planner.steps()
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        cases: 500,
        ..ProptestConfig::default()
    })]

    #[test]
    fn an_export_declares_the_same_rules(rules in rules()) {
        assert_eq!(plan::wanted(&Rules::default(), &declare(&rules), true), Ok(rules));
    }

    #[test]
    fn no_step_gives_more_than_before_or_after_and_each_can_be_continued(
        (before, file, prunes, replaces) in (rules(), rules(), any::<bool>(), any::<bool>()),
        change in prop::option::of(select(&CHANGES[..])),
    ) {
        let declaration = declare(&file);
        let change = change.filter(|_| file.users.contains_key("alice"));
        let after = plan::wanted(&before, &declaration, prunes).unwrap();
        assert!(!prunes || after == file);
        let (mut state, mut has_new_password) = (before.clone(), false);
        for step in steps(&before, &after, change, replaces) {
            has_new_password |=
                matches!(&step, Step::SetPassword(it) | Step::AddUser(it) if it == "alice");
            run(&mut state, step, replaces);
            for user in USERS {
                let now = rights(&state, user);
                let [is_old, is_new] = [&before, &after].map(|it| now.is_subset(&rights(it, user)));
                assert!(is_old || is_new, "{user} in {state:?}");
                if user == "alice" && change.is_some() && state.is_enabled {
                    assert!(if has_new_password { is_new } else { is_old }, "{state:?}");
                }
            }
            let mut continued = state.clone();
            let wanted = plan::wanted(&state, &declaration, prunes).unwrap();
            for step in steps(&state, &wanted, None, replaces) {
                run(&mut continued, step, replaces);
            }
            assert_eq!(continued, after);
        }
        assert_eq!(state, after);
        assert_eq!(steps(&state, &after, None, replaces), []);
    }
}

#[test]
fn a_range_is_widened_and_narrowed_without_a_gap() {
    let rules = |prefix: &str| {
        let roles = format!("[{{name: app, permissions: [{{access: read, prefix: {prefix}}}]}}]");
        let text =
            format!("authentication: true\nroles: {roles}\nusers: [{{name: a, roles: [app]}}]");
        let file = Declaration::parse(&text, Path::new("")).unwrap();
        plan::wanted(&Rules::default(), &file, true).unwrap()
    };
    for (from, to) in [("/a", "/"), ("/", "/a")] {
        let mut state = rules(from);
        for step in steps(&rules(from), &rules(to), None, false) {
            run(&mut state, step, false);
            assert!(rights(&state, "a").contains(&(b"/a/x", false)));
        }
    }
}

#[test]
fn a_mistake_in_a_file_is_named() {
    let role =
        |it: &str| format!("roles:\n- name: app\n  permissions:\n  - {{access: read, {it}}}");
    for (text, expected) in [
        (role("prefx: /a"), "unknown field `prefx`"),
        (role("prefx: /a"), "line 4"),
        (role("prefix: "), "expected key, or prefix"),
        (role("from: a, to: "), "expected key, or prefix"),
        (role("from: b, to: a"), "contains no key"),
        (role("key: a, key: b"), "duplicate field"),
        ("users: [{name: a}, {name: a}]".into(), "users[1] repeats"),
        ("users: [{name: a, password: x}]".into(), "`password-file`"),
        ("users: [{name: a, password-env: }]".into(), "has no value"),
        ("limits: [{user: a, keys: 1}]".into(), "limits[0]"),
        ("limits: [{prefix: a, keys: 1.000}]".into(), "line 1"),
        ("# Empty.\n".into(), "declares nothing"),
    ] {
        let error = Declaration::parse(&text, Path::new("")).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}
