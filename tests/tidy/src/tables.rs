//! Generated tables in the docs.
//!
//! Such a table lies between `<!-- made: NAME -->` and `<!-- end -->`. A test regenerates and
//! compares it or, if [`REWRITE`] is set, writes it into the page.

use std::fs;

use super::Workspace;

/// The environment variable that makes tests rewrite their expected output.
pub const REWRITE: &str = "QUORATE_REWRITE";

const END: &str = "<!-- end -->";

fn mark(name: &str) -> String {
    format!("<!-- made: {name} -->\n")
}

/// Returns the named table of a page.
pub fn table<'a>(page: &'a str, name: &str) -> Option<&'a str> {
    let (_, after) = page.split_once(&mark(name))?;
    Some(after.split_once(END)?.0)
}

/// Returns the page with the named table replaced.
fn with_table(page: &str, name: &str, table: &str) -> Option<String> {
    let mark = mark(name);
    let (before, after) = page.split_once(&mark)?;
    let (_, after_table) = after.split_once(END)?;
    Some(format!("{before}{mark}{table}{END}{after_table}"))
}

/// Formats a Markdown table row, escaping its cells.
pub fn row<'a>(cells: impl IntoIterator<Item = &'a str>) -> String {
    let cells: Vec<String> = cells.into_iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Checks that the named tables of a page match their generated content.
///
/// # Errors
/// If a table differs. The message shows the first differing line and the `command` to regenerate
/// it.
pub fn check_tables(
    workspace: &Workspace,
    path: &str,
    tables: &[(&str, String)],
    command: &str,
) -> Result<(), String> {
    let file = workspace.root.join(path);
    let mut page = fs::read_to_string(&file).map_err(|error| format!("{path}: {error}"))?;
    let rewrite = std::env::var_os(REWRITE).is_some();
    for (name, wanted) in tables {
        let found = table(&page, name).ok_or_else(|| format!("{path} has no table {name:?}"))?;
        if found == wanted {
            continue;
        }
        if !rewrite {
            let lines = found.lines().zip(wanted.lines());
            let (actual, expected) = lines
                .into_iter()
                .find(|(actual, expected)| actual != expected)
                .unwrap_or(("(a different number of rows)", ""));
            return Err(format!(
                "{path}, table {name:?}, has\n  {actual}\nbut should have\n  {expected}\nRegenerate \
                 it with\n  {REWRITE}=1 {command}"
            ));
        }
        page = with_table(&page, name, wanted).ok_or_else(|| format!("{path}: {name:?}"))?;
    }
    if rewrite {
        fs::write(&file, page).map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_found_and_replaced() {
        let page = "a\n<!-- made: one -->\nold\n<!-- end -->\nb <!-- end -->";
        assert_eq!(table(page, "one"), Some("old\n"));
        assert_eq!(table(page, "two"), None);
        let other = "a\n<!-- made: one -->\nnew\n<!-- end -->\nb <!-- end -->";
        assert_eq!(with_table(page, "one", "new\n").as_deref(), Some(other));
        assert_eq!(row(["a|b", "c"]), "| a\\|b | c |\n");
    }
}
