//! Tests that invalid addresses are rejected with a remedy.

use super::{advertised, bind};

#[test]
fn an_advertised_address_must_be_dialable() {
    let bound = "127.0.0.1:20160".parse().unwrap();
    assert_eq!(advertised("", bound).unwrap(), "127.0.0.1:20160");
    assert_eq!(advertised("store-1.local:20160", bound).unwrap(), "store-1.local:20160");
    assert_eq!(advertised("[::1]:20160", bound).unwrap(), "[::1]:20160");
    for (bad, word) in [
        ("store-1", "HOST:PORT"),
        ("store-1:", "port"),
        ("store-1:0", "port 0"),
        ("store-1:70000", "1 to 65535"),
        (":20160", "host is missing"),
        ("http://store-1:20160", "scheme"),
        ("0.0.0.0:20160", "every address"),
        ("[::]:20160", "every address"),
        ("::1:20160", "write [ADDRESS]:PORT"),
        ("[store-1]:20160", "only an IPv6 address"),
        ("store-1:20160/", "scheme or a path"),
        ("store 1:20160", "a space"),
    ] {
        let refusal = advertised(bad, bound).unwrap_err().to_string();
        assert!(refusal.contains(word), "{refusal} does not say {word:?}");
        assert!(refusal.contains("advertise"), "{refusal} does not name the setting");
    }
    let wildcard = "0.0.0.0:20160".parse().unwrap();
    let refusal = advertised("", wildcard).unwrap_err().to_string();
    assert!(refusal.contains("set advertise"), "{refusal}");
}

#[test]
fn a_port_in_use_is_reported() {
    let (_first, bound) = bind("listen", "127.0.0.1:0").unwrap();
    let address = bound.to_string();
    let refusal = bind("listen", &address).unwrap_err().to_string();
    assert!(refusal.contains(&format!("{address} is taken by another process")), "{refusal}");
    let refusal = bind("listen", "nowhere").unwrap_err().to_string();
    assert!(refusal.contains("\"nowhere\" cannot be used"), "{refusal}");
}

#[test]
fn only_well_formed_local_addresses_can_be_bound() {
    for address in ["localhost:0", "127.0.0.1:0", "0.0.0.0:0"] {
        let (_listener, bound) = bind("listen", address).unwrap();
        assert!(bound.is_ipv4() && bound.port() > 0, "{address} became {bound}");
    }
    for (bad, word) in [
        ("::1:0", "brackets"),
        // Neither this name nor the next address can belong to the local machine.
        (&format!("{}:1", "n".repeat(64)), "write HOST:PORT of this machine"),
        ("[::2]:2379", "write HOST:PORT of this machine"),
        ("http://localhost:1", "scheme"),
    ] {
        let refusal = bind("listen", bad).unwrap_err().to_string();
        assert!(refusal.contains(word) && refusal.contains(bad), "{refusal}");
    }
}
