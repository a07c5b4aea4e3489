//! Checks the list of tests that the default tier leaves to CI.

/// Returns a problem for each entry of `list` that names no test in `sources`, or one that the page
/// `guarantees` cites.
pub fn check_ci_only(list: &str, guarantees: &str, sources: &[(String, String)]) -> Vec<String> {
    let entries = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let check = |entry: &str| {
        let function = entry.rsplit("::").next().unwrap_or(entry);
        let declaration = format!("fn {function}(");
        if guarantees.contains(&format!("`{function}`")) {
            Some(format!("{entry} tests a guarantee, so the default tier must run it"))
        } else if !sources.iter().any(|(_, text)| text.contains(&declaration)) {
            Some(format!("{entry} is not a test"))
        } else {
            None
        }
    };
    entries.filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guarantees_and_unknown_tests_are_rejected() {
        let sources = [(String::new(), "fn slow() {} async fn durable() {}".to_owned())];
        let list = "# kills\nkills::slow\n\nkills::durable\nkills::renamed\n";
        assert_eq!(
            check_ci_only(list, "| [`durable`](kills.rs) |", &sources),
            [
                "kills::durable tests a guarantee, so the default tier must run it",
                "kills::renamed is not a test"
            ]
        );
    }
}
