//! Whether an import would expose keys that its source protects.

use quorate_client::{Client, ErrorCategory};
use quorate_etcd::core::layout;
use quorate_proto::KeyRange;
use quorate_proto::access::{ANONYMOUS, AccessRules, Permissions, Principal};
use quorate_proto::keys::ETCD_GRANT_PREFIX;

use crate::exit::{CliFailure, CliResult};

/// What the source of an import requires of its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceProtection {
    /// Nothing.
    Open,
    /// A certificate, which then gives access to all keys.
    Certificates,
    /// A user, whose roles select the keys.
    Users,
}

/// Who can read etcd's keys in the target cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetReaders {
    /// Anyone who reaches a port, because some process accepts plaintext.
    Anyone,
    /// Every client that can connect with TLS, because there are no roles.
    TlsClients,
    /// Clients without a name, because of a grant.
    Anonymous,
    /// Only the names that have a grant.
    Granted,
}

/// Fails if the cluster would protect the imported keys less than the source does.
pub(super) async fn check(source: SourceProtection, client: &Client) -> CliResult {
    if source == SourceProtection::Open {
        return Ok(());
    }
    refusal(source, target_readers(client).await?).map(CliFailure::error).map_or(Ok(()), Err)
}

async fn target_readers(client: &Client) -> CliResult<TargetReaders> {
    let placement = client.placement();
    let bindings = match placement.roles().await {
        Ok(response) => response.rules.unwrap_or_default(),
        // There are roles, but they may admit anonymous clients, such as this very caller.
        Err(error) if error.category() == ErrorCategory::PermissionDenied => {
            return Err(CliFailure::error(
                "the source protects its keys, and only an administrator can check who could read \
                 them here. Nothing was copied: use a certificate with the role admin, or add \
                 --allow-unprotected",
            ));
        }
        Err(error) => return Err(error.into()),
    };
    let rules = AccessRules::try_from(bindings).map_err(CliFailure::error)?;
    if !rules.is_empty() {
        return Ok(readers_under(&rules));
    }
    let transports = placement.status().await?.transports;
    let requires_tls =
        !transports.is_empty() && transports.iter().all(|it| it.tls_mode == "require");
    Ok(if requires_tls { TargetReaders::TlsClients } else { TargetReaders::Anyone })
}

/// Returns the readers in a cluster that has roles.
fn readers_under(rules: &AccessRules) -> TargetReaders {
    let anonymous = Permissions::new(Principal::Client(vec![ANONYMOUS.to_owned()]), Some(rules));
    let through_gateways = KeyRange::with_prefix(ETCD_GRANT_PREFIX);
    let stored = layout::all();
    let has_etcd_keys =
        |range: &KeyRange| range.overlaps(&through_gateways) || range.overlaps(&stored);
    if anonymous.readable().iter().any(has_etcd_keys) {
        TargetReaders::Anonymous
    } else {
        TargetReaders::Granted
    }
}

/// Returns the reason to refuse the import, if there is one.
fn refusal(source: SourceProtection, target: TargetReaders) -> Option<String> {
    const GRANT: &str = "grant each of the source's users its keys, as in `quorate role grant \
                         admin=admin NAME=write:etcd:PREFIX`";
    let protection = match (source, target) {
        (SourceProtection::Open, _)
        | (SourceProtection::Certificates, TargetReaders::TlsClients) => return None,
        (SourceProtection::Certificates, _) => "client certificates",
        (SourceProtection::Users, _) => "users and passwords, which are not imported",
    };
    let (readers, remedy) = match target {
        TargetReaders::Granted => return None,
        TargetReaders::Anyone if source == SourceProtection::Certificates => {
            ("anyone who reaches it", "enable TLS (docs/security.md)".to_owned())
        }
        TargetReaders::Anyone => {
            ("anyone who reaches it", format!("enable TLS (docs/security.md) and {GRANT}"))
        }
        TargetReaders::TlsClients => ("every client, since it has no roles", GRANT.to_owned()),
        TargetReaders::Anonymous => (
            "anonymous clients",
            "revoke their grants on etcd's keys, which `quorate role list` shows".to_owned(),
        ),
    };
    Some(format!(
        "the source protects its keys with {protection}, but this cluster would show them to \
         {readers}. Nothing was copied: first {remedy}, or add --allow-unprotected"
    ))
}

#[cfg(test)]
mod tests {
    use quorate_proto::access::RoleGrant;
    use quorate_proto::wire::access::RoleBindings;

    use super::*;

    #[test]
    fn the_target_must_protect_as_much_as_the_source() {
        use TargetReaders::{Anonymous, Anyone, Granted, TlsClients};
        let accepted = |source| {
            [Anyone, Anonymous, TlsClients, Granted].map(|target| refusal(source, target).is_none())
        };
        assert_eq!(accepted(SourceProtection::Open), [true; 4]);
        assert_eq!(accepted(SourceProtection::Certificates), [false, false, true, true]);
        assert_eq!(accepted(SourceProtection::Users), [false, false, false, true]);
    }

    #[test]
    fn only_a_grant_of_etcds_keys_to_anonymous_clients_leaves_them_open() {
        for (grant, readers) in [
            ("anonymous=read", TargetReaders::Anonymous),
            ("anonymous=write:etcd:/app/", TargetReaders::Anonymous),
            ("anonymous=read:__etcd/k/", TargetReaders::Anonymous),
            ("anonymous=write:public/", TargetReaders::Granted),
            ("anonymous=monitor", TargetReaders::Granted),
            ("shop=write:etcd:", TargetReaders::Granted),
        ] {
            let bindings = vec![(&grant.parse::<RoleGrant>().unwrap()).into()];
            let rules = AccessRules::try_from(RoleBindings { revision: 1, bindings }).unwrap();
            assert_eq!(readers_under(&rules), readers, "{grant}");
        }
    }
}
