//! A page in Prometheus's text format.

use std::fmt::{Display, Write as _};

use crate::usage;

/// Builds a metrics page line by line.
#[derive(Debug, Default)]
pub struct Exposition {
    text: String,
}

impl Exposition {
    /// Begins a family: `kind` is `counter`, `gauge` or `histogram`.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Adds one sample to the current family.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.text.push_str(name);
        for (at, (label, text)) in labels.iter().enumerate() {
            let open = if at == 0 { '{' } else { ',' };
            let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            let _ = write!(self.text, "{open}{label}=\"{text}\"");
        }
        if !labels.is_empty() {
            self.text.push('}');
        }
        let _ = writeln!(self.text, " {value}");
    }

    /// Adds a family with a single unlabelled sample.
    pub fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    /// Adds the standard Prometheus metrics for the process's CPU and memory.
    pub(super) fn process(&mut self) {
        let cpu = usage::processor_time().as_secs_f64();
        self.single("process_cpu_seconds_total", "counter", "CPU time used.", cpu);
        if let Some(resident) = usage::resident_bytes() {
            self.single("process_resident_memory_bytes", "gauge", "Resident memory.", resident);
        }
    }

    /// Returns the text of the page.
    pub fn finish(self) -> String {
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_a_label_stays_text() {
        let mut page = Exposition::default();
        page.sample("a", &[("b", "x\"} 1\n\\"), ("c", "d")], 2);
        assert_eq!(page.finish(), "a{b=\"x\\\"} 1\\n\\\\\",c=\"d\"} 2\n");
    }

    #[test]
    fn a_process_has_memory_and_takes_processor_time() {
        let mut page = Exposition::default();
        page.process();
        let page = page.finish();
        for name in ["process_cpu_seconds_total ", "process_resident_memory_bytes "] {
            let value = page.lines().find_map(|line| line.strip_prefix(name));
            assert!(value.is_some_and(|value| value.parse().is_ok_and(|v: f64| v > 0.0)), "{page}");
        }
    }
}
