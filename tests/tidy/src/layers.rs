//! The direction of imports between the layers of placement's core.

/// The directory that contains the layers.
pub const PLACEMENT_CORE: &str = "placement/src/core/";

/// The layers, lowest first.
const LAYERS: [&str; 7] =
    ["cluster", "changes", "replicated", "scheduling", "health", "leader", "driver"];

/// Checks that a file of placement's core belongs to a layer, and that no path in its code goes
/// through a higher layer. Comments may link to any layer.
pub fn imports_point_down(path: &str, text: &str) -> Result<(), String> {
    let Some(inside) = path.strip_prefix(PLACEMENT_CORE).filter(|inside| *inside != "mod.rs")
    else {
        return Ok(());
    };
    let Some(own) = LAYERS.iter().position(|layer| inside.split('/').next() == Some(*layer)) else {
        return Err(format!("is in none of the layers {}", LAYERS.join(", ")));
    };
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.split("//").next().unwrap_or("");
        let mut modules = code.match_indices("::").filter_map(|(at, _)| {
            code[..at].rsplit(|c: char| !c.is_alphanumeric() && c != '_').next()
        });
        if let Some(higher) = modules.find(|module| LAYERS[own + 1..].contains(module)) {
            return Err(format!("line {number} uses `{higher}`, a layer above `{}`", LAYERS[own]));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upward_imports_are_rejected() {
        let check = |text| imports_point_down("placement/src/core/health/holes.rs", text);
        assert_eq!(check("use crate::core::cluster::tree::RegionTree;"), Ok(()));
        assert_eq!(check("evict_leader::NAME // see leader::Leader"), Ok(()));
        assert_eq!(
            check("\nuse crate::core::leader::Leader;"),
            Err("line 2 uses `leader`, a layer above `health`".to_owned())
        );
        assert!(check("use super::super::{cluster::tree, driver::DriverEvent};").is_err());
    }

    #[test]
    fn every_file_of_the_core_is_in_a_layer() {
        assert!(imports_point_down("placement/src/core/stray.rs", "").is_err());
        assert_eq!(imports_point_down("placement/src/core/mod.rs", ""), Ok(()));
        assert_eq!(imports_point_down("placement/src/shell/mod.rs", "driver::X"), Ok(()));
    }
}
