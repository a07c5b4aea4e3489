//! Extracts the links of pages, and checks the references to pages in source files.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// Returns the local link targets of a page, relative to the workspace root.
pub fn links(page: &str, text: &str) -> Vec<PathBuf> {
    let dir = Path::new(page).parent().unwrap_or(Path::new(""));
    let mut targets = Vec::new();
    let mut rest = text;
    while let Some((_, after)) = rest.split_once("](") {
        let Some((target, after_link)) = after.split_once(')') else { break };
        rest = after_link;
        let path = target.split(['#', ' ']).next().unwrap_or("");
        let is_anchor_or_url =
            path.is_empty() || path.contains("://") || path.starts_with("mailto:");
        if !is_anchor_or_url {
            targets.push(normalize(&dir.join(path)));
        }
    }
    targets
}

/// Returns a problem for each reference in `text` to a missing document or heading.
///
/// A reference is a path under `docs/`, or any page with an anchor, such as
/// `CONTRIBUTING.md#layers`. Both are relative to the workspace root. `exists` tests such a path,
/// and `pages` holds the text of each Markdown page.
pub fn check_references(
    text: &str,
    exists: impl Fn(&Path) -> bool,
    pages: &BTreeMap<String, String>,
) -> Vec<String> {
    let problem = |(path, anchor): (&str, Option<&str>)| {
        if !exists(Path::new(path)) {
            return Some(format!("mentions {path}, which does not exist"));
        }
        let anchor = anchor?;
        let is_found = pages.get(path).is_some_and(|page| anchors(page).any(|it| it == anchor));
        (!is_found).then(|| format!("mentions {path}#{anchor}, but that page has no such heading"))
    };
    references(text).filter_map(problem).collect()
}

/// Returns the path and the anchor of each reference in a text.
fn references(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let part_of_path = |c: char| c.is_ascii_alphanumeric() || "/._-#".contains(c);
    // The target of a Markdown link is relative to the page that will contain it.
    let outside_links = text.split("](").enumerate().map(|(index, part)| match index {
        0 => part,
        _ => part.split_once(')').map_or(part, |(_, rest)| rest),
    });
    let words = outside_links.flat_map(move |part| part.split(move |c: char| !part_of_path(c)));
    words.filter_map(|word| {
        let word = word.trim_end_matches(['.', '/']);
        let (path, anchor) = word.split_once('#').map_or((word, None), |(it, at)| (it, Some(at)));
        // Relative paths and those of URLs start with a dot or a slash.
        let is_section = word.contains(".md#") && !word.starts_with(['.', '/']);
        (path.starts_with("docs/") || is_section).then_some((path, anchor))
    })
}

/// Returns the anchors that GitHub and mdBook give to the headings of a page.
fn anchors(page: &str) -> impl Iterator<Item = String> {
    let outside_code = page.split("```").step_by(2).flat_map(str::lines);
    outside_code.filter(|line| line.starts_with('#')).map(|heading| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    })
}

fn normalize(path: &Path) -> PathBuf {
    let mut parts = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                parts.pop();
            }
            Component::Normal(_) | Component::RootDir | Component::Prefix(_) => parts.push(part),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_resolved_relative_to_their_page() {
        let text = "[a](ARCHITECTURE.md#map) [b](../README.md) [c](https://example.org) [d](#x)";
        let found = links("docs/README.md", text);
        assert_eq!(found, [PathBuf::from("docs/ARCHITECTURE.md"), PathBuf::from("README.md")]);
    }

    fn problems(text: &str) -> Vec<String> {
        let page = "# Raft\n\n## A leader's `log`\n\n```\n# comment\n```\n\n### Workers\n";
        let pages = BTreeMap::from(["docs/raft.md", "A.md"].map(|it| (it.into(), page.into())));
        let exists = |path: &Path| pages.keys().any(|page| Path::new(page).starts_with(path));
        check_references(text, exists, &pages)
    }

    #[test]
    fn references_to_existing_pages_and_headings_pass() {
        let text = "see `docs/raft.md#a-leaders-log`, docs/raft.md, A.md#workers. Or `docs/`.";
        assert_eq!(problems(text), [""; 0]);
        assert_eq!(
            problems("https://example.org/docs/b.md#c, ../b.md#c, b.md, [a](b.md#c)"),
            [""; 0]
        );
    }

    #[test]
    fn missing_paths_and_headings_are_reported() {
        assert_eq!(
            problems("(docs/gone.md#workers), docs/old/0134, A.md#logs, `docs/raft.md#comment`"),
            [
                "mentions docs/gone.md, which does not exist",
                "mentions docs/old/0134, which does not exist",
                "mentions A.md#logs, but that page has no such heading",
                "mentions docs/raft.md#comment, but that page has no such heading",
            ]
        );
    }
}
