//! Tests of permission checks against a model, that non-empty rules always have an administrator,
//! and that every RPC has an access requirement.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::wire::access::{RoleBinding, RoleChange};

fn bindings(texts: &str) -> Vec<RoleBinding> {
    texts.split_whitespace().map(|text| (&text.parse::<RoleGrant>().unwrap()).into()).collect()
}

fn rules_with(grant: Vec<RoleBinding>) -> Result<AccessRules, String> {
    AccessRules::default().changed(&RoleChange { grant, ..RoleChange::default() })
}

fn client(name: &str) -> Principal {
    Principal::Client(vec!["common name".to_owned(), name.to_owned()])
}

#[test]
fn every_call_of_the_proto_files_is_classified() {
    let mut calls = Vec::new();
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/proto")).unwrap() {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let (mut package, mut service) = ("", "");
        for line in text.lines() {
            match line.trim().split([' ', ';', '(']).collect::<Vec<_>>()[..] {
                ["package", name, ..] => package = name,
                ["service", name, ..] => service = name,
                ["rpc", name, ..] => calls.push(format!("/{package}.{service}/{name}")),
                _ => {}
            }
        }
    }
    assert!(calls.len() > 70, "too few RPCs found in the proto files: {calls:?}");
    calls.retain(|call| rpc_requirement(call).is_none());
    assert!(calls.is_empty(), "add {calls:?} to proto/src/access/table.rs");
    assert_eq!(
        (rpc_requirement("/tikvpb.Tikv/Coprocessor"), page_requirement("/debug")),
        (None, None)
    );
}

#[test]
fn requirements_by_principal() {
    use Requirement::*;
    let all = [Connected, Authenticated, AnyRole, Reader, WriteAll, Monitor, Admin, Node];
    let roles = rules_with(bindings("a=admin m=monitor r=read w=write p=write:p")).unwrap();
    let none = AccessRules::default();
    // `expected` has one character per requirement in `all`: `x` if it is met.
    for (principal, rules, expected) in [
        (Principal::Node, None, "xxxxxxxx"),
        (Principal::Plain, Some(&none), "xxxxxxxx"),
        (Principal::Plain, Some(&roles), "x......."),
        (Principal::LacksTls, Some(&none), "........"),
        (Principal::LacksCertificate, Some(&none), "x......."),
        (client("a"), None, "xx......"),
        (client("z"), Some(&none), "xxxxxxx."),
        (client("z"), Some(&roles), "xx......"),
        (client("a"), Some(&roles), "xxxxxxx."),
        (client("m"), Some(&roles), "xxx..x.."),
        (client("r"), Some(&roles), "xxxx...."),
        (client("p"), Some(&roles), "xxxx...."),
        (client("w"), Some(&roles), "xxxxx..."),
    ] {
        let permissions = Permissions::new(principal, rules);
        let met = all.map(|needed| if permissions.check(needed).is_ok() { "x" } else { "." });
        assert_eq!(met.concat(), expected, "{permissions:?}");
    }
}

#[test]
fn a_reader_of_all_keys_holds_the_safe_point_only_for_its_own_backup() {
    let rules = rules_with(bindings("a=admin w=write r=read p=write:p m=monitor")).unwrap();
    let hold = |principal, service: &str, ttl| {
        let service_id = service.to_owned().into();
        let mut request = crate::wire::pdpb::UpdateServiceGcSafePointRequest {
            service_id,
            ttl,
            ..Default::default()
        };
        let result =
            authorize_hold(&Permissions::new(client(principal), Some(&rules)), &mut request);
        result.ok().map(|()| String::from_utf8(request.service_id.to_vec()).unwrap())
    };
    assert_eq!(hold("w", "gc_worker", i64::MAX).unwrap(), "gc_worker");
    assert_eq!(hold("a", "backup 1", 1_200).unwrap(), "backup 1");
    for ttl in [0, 1_200] {
        assert_eq!(hold("r", "backup 1", ttl).unwrap(), "backup 1 by \"common name\"");
    }
    for (principal, service, ttl) in [
        ("r", "gc_worker", 1),
        ("r", "backup 1", 1_201),
        ("p", "backup 1", 1),
        ("m", "backup 1", 1),
    ] {
        assert_eq!(hold(principal, service, ttl), None, "{principal} {service} {ttl}");
    }
}

#[test]
fn rules_have_an_administrator_or_are_cleared() {
    assert!(rules_with(bindings("r=read")).unwrap_err().contains("NAME=admin"));
    let rules = rules_with(bindings("a=admin")).unwrap();
    let revoke = RoleChange { revoke: bindings("a=admin"), ..RoleChange::default() };
    assert!(rules.changed(&revoke).unwrap_err().contains("last administrator"));
    let rules =
        rules.changed(&RoleChange { grant: bindings("b=admin"), at_ms: 50, ..revoke }).unwrap();
    let cleared = rules.changed(&RoleChange { clear: true, ..RoleChange::default() }).unwrap();
    assert_eq!((cleared.is_empty(), cleared.revision()), (true, 51));
}

#[test]
fn only_a_smaller_readable_range_is_a_loss_of_read_access() {
    let permissions_with = |grants: &str| {
        let rules = rules_with(bindings(&format!("root=admin {grants}"))).unwrap();
        Permissions::new(client("a"), Some(&rules))
    };
    for (before, after, is_kept) in [
        ("a=write:x/", "a=read:x", true),
        ("a=read:x/ a=monitor", "a=read:x/ b=read", true),
        ("a=admin", "a=read", true),
        ("a=read:x/ a=read:y/", "a=read:x/", false),
        ("a=read:x", "a=read:x/", false),
        ("a=admin", "a=read:x/", false),
        ("a=read", "", false),
    ] {
        assert_eq!(
            permissions_with(after).reads_all_of(&permissions_with(before)),
            is_kept,
            "{before} to {after}"
        );
    }
}

#[test]
fn grants_round_trip_through_text() {
    for text in ["a=read", r"spiffe://a/b=write:k=:\x00"] {
        assert_eq!(text.parse::<RoleGrant>().unwrap().to_string(), text);
    }
    for text in ["a", "=read", "a=root", "a=write:", "a=admin:k", "a\n=read", "anonymous=admin"] {
        assert!(text.parse::<RoleGrant>().is_err(), "{text}");
    }
}

fn short_key() -> impl Strategy<Value = Vec<u8>> {
    vec(prop::sample::select(vec![0, 1, 254, 255]), 0..3)
}

proptest! {
    #[test]
    fn a_range_is_allowed_iff_all_its_keys_are(
        prefixes in vec(short_key(), 0..5), start in short_key(), end in short_key(),
    ) {
        let mut grant = bindings("a=admin");
        let read = bindings("r=read").remove(0);
        grant.extend(prefixes.iter().map(|it| RoleBinding { prefix: it.clone().into(), ..read.clone() }));
        let permissions = Permissions::new(client("r"), Some(&rules_with(grant).unwrap()));
        let is_granted = |key: &[u8]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        prop_assert_eq!(
            permissions.check_key(AccessRole::Read, &start).is_ok(),
            is_granted(&start)
        );
        prop_assert!(permissions.check_key(AccessRole::Write, &start).is_err());

        let bytes = [0, 1, 2, 254, 255];
        let mut keys: Vec<Vec<u8>> = bytes.map(|a| vec![a]).into();
        keys.extend(bytes.iter().flat_map(|a| bytes.map(|b| vec![*a, b])));
        keys.retain(|key| *key >= start && (end.is_empty() || *key < end));
        let expected = is_granted(&start) && keys.iter().all(|key| is_granted(key));
        prop_assert_eq!(permissions.check_range(AccessRole::Read, &start, &end).is_ok(), expected);
    }
}
