//! The cluster versions that this release serves, and the features that depend on them.
//!
//! During an upgrade, this release runs beside the previous one. A feature that the previous one
//! would reject or misread stays off until an administrator raises `cluster_version`, which
//! placement accepts only after every process supports it. Everything up to the *floor* is always
//! on (`docs/design/routing.md#the-floor`).
//!
//! The table of versions in `docs/upgrades.md` is generated from the summaries here.

/// The newest `cluster_version` (format of commands and records) that this release supports.
pub const KNOWN_VERSION: u32 = 20;
/// The lowest cluster version at which this release serves. It still reads all older data.
pub const FLOOR_VERSION: u32 = 19;
/// The release that introduced [`FLOOR_VERSION`], which is the oldest that can run beside this one.
pub const FLOOR_RELEASE: &str = "0.1.8";

/// Returns true if a cluster at `version` may use `feature`.
pub const fn allows(version: u32, feature: Feature) -> bool {
    version >= feature.since()
}

/// Declares each feature with its first cluster version and its summary for the manual.
macro_rules! features {
    ($($(#[$doc:meta])* $name:ident: $since:literal, $summary:literal;)*) => {
        /// A behaviour or format that needs a minimum cluster version.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// Every feature with its summary, newest first.
            #[cfg(test)]
            const SUMMARIES: &[(Self, &str)] = &[$((Self::$name, $summary)),*];

            /// Returns the first cluster version that allows the feature.
            pub const fn since(self) -> u32 {
                match self {
                    $(Self::$name => $since,)*
                }
            }
        }

        $(const _: () = assert!($since > FLOOR_VERSION, "delete this feature and its gates");)*
    };
}

features! {
    /// Manifests and log segments have formats that 0.1.8 refuses, because it would restore the data
    /// without its roles.
    ConfigurationInBackups: 20, "[backups](backup.md#limits) that no older release restores without \
        their roles";
    /// Stores return the sum of a range's hashes. Stores of 0.1.8 return only TiKV's checksum.
    HashedChecksums: 20, "[checksums](usage.md#checksums) that stores compute; before, the client \
        downloads the range";
    /// A store without a `host` label is on the host of its address. A placement leader of
    /// 0.1.8 would move the replicas back.
    DerivedHosts: 20, "replicas that are spread over [hosts](zones.md) without labels";
    /// No rule misses the transactional keys of its range. The raise is refused while one does.
    CompleteRules: 20, "rules that [miss no keys](zones.md#rules-that-miss-keys)";
}

#[cfg(test)]
mod tests {
    use quorate_tidy::{Workspace, tables};

    use super::*;

    #[test]
    fn a_feature_is_allowed_from_its_version_on() {
        let allowed = [19, 20, 21].map(|version| allows(version, Feature::DerivedHosts));
        assert_eq!(allowed, [false, true, true]);
    }

    #[test]
    fn every_version_above_the_floor_adds_a_feature() {
        let mut versions: Vec<u32> = Feature::SUMMARIES.iter().map(|(it, _)| it.since()).collect();
        versions.dedup();
        assert_eq!(versions, (FLOOR_VERSION + 1..=KNOWN_VERSION).rev().collect::<Vec<_>>());
    }

    #[test]
    fn the_manual_lists_every_feature() {
        let mut table = tables::row(["`cluster_version`", "Adds"]) + "|---|---|\n";
        for features in Feature::SUMMARIES.chunk_by(|a, b| a.0.since() == b.0.since()) {
            let summaries: Vec<&str> = features.iter().map(|(_, summary)| *summary).collect();
            table += &tables::row([&*features[0].0.since().to_string(), &summaries.join("; ")]);
        }
        let command = "scripts/cargo.sh test -p quorate-proto the_manual_lists_every_feature";
        let workspace = Workspace::open().unwrap();
        let page = "docs/upgrades.md";
        tables::check_tables(&workspace, page, &[("versions", table)], command).unwrap();
    }
}
