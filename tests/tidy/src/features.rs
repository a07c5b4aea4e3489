//! Checks that the Cargo features of the crates that applications compile do not change their code.
//!
//! The workspace builds one combination of features. With any other, applications would run
//! untested code, or lack released items. Only `tokio-signal` changes a dependency, and the Python
//! package is tested without it.

/// The crates that applications compile, each with the manifest lines of its released features.
const SDK_CRATES: [(&str, &[&str]); 4] = [
    ("client/python/", &[]),
    (
        "client/",
        &["x509 = []", r#"default = ["tokio-signal"]"#, r#"tokio-signal = ["tokio/signal"]"#],
    ),
    ("common/budgets/", &[]),
    ("proto/", &[]),
];

/// Checks that a manifest of the SDK has exactly the released features, and that a source file of
/// the SDK tests none.
pub fn check_no_effect(path: &str, text: &str) -> Result<(), String> {
    let Some((_, released)) = SDK_CRATES.iter().find(|(dir, _)| path.starts_with(dir)) else {
        return Ok(());
    };
    if path.ends_with("/Cargo.toml") {
        let section = text.lines().skip_while(|line| *line != "[features]").skip(1);
        let declared: Vec<&str> = section
            .take_while(|line| !line.starts_with('['))
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .collect();
        if declared != *released {
            return Err(format!("has the features {declared:?} instead of {released:?}"));
        }
    } else if let Some(index) = text.lines().position(|line| line.contains("feature = \"")) {
        return Err(format!("line {} depends on a Cargo feature: compile it always", index + 1));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gated_code_is_caught_in_the_sdk() {
        let gated = "#[cfg(any(test, not(feature = \"x509\")))]\npub mod a;";
        assert!(check_no_effect("proto/src/lib.rs", gated).is_err());
        assert!(check_no_effect("proto/src/lib.rs", "#[cfg(test)]\nmod tests;").is_ok());
        assert!(check_no_effect("store/src/lib.rs", gated).is_ok());
    }

    #[test]
    fn a_released_feature_must_exist_and_be_empty() {
        let check = |features: &str| {
            let manifest =
                format!("[features]\ndefault = []\nserver = []\n{features}\n\n[dependencies]\n");
            check_no_effect("proto/Cargo.toml", &manifest)
        };
        assert!(check("# A comment.\nx509 = []").is_ok());
        assert!(check("x509 = [\"tonic/router\"]").is_err());
        assert!(check("").is_err());
    }
}
