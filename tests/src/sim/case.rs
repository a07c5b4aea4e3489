//! One world: a seed and the settings it drew, and perhaps a bug that is put in.
//!
//! A case that found a bug is kept as a file with a sentence about the bug (`tests/pinned/`). Its
//! settings are written down, so that a choice more among them does not make another world of it;
//! settings that are newer than the file are off.

use serde::{Deserialize, Serialize};

use super::mutant::Mutant;
use super::settings::SimSettings;

/// See the module.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Case {
    /// What the bug was.
    pub story: String,
    /// The bug, where it can be put back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shows: Option<Mutant>,
    /// What all chance follows from.
    pub seed: u64,
    pub(crate) settings: SimSettings,
    /// The bug that was put in.
    #[serde(skip)]
    pub(crate) mutant: Option<Mutant>,
    /// Print everything that happens.
    #[serde(skip)]
    pub(crate) print: bool,
}

impl Case {
    /// True where it has transactional clients.
    pub fn has_transactions(&self) -> bool {
        self.settings.transactors > 0
    }

    /// True where clients use operation ids, times to live and watches.
    pub fn has_whole_raw_api(&self) -> bool {
        self.settings.owners > 0
    }

    /// The world of a seed.
    pub fn of(seed: u64) -> Self {
        let settings = SimSettings::draw(seed);
        Self { story: String::new(), shows: None, seed, settings, mutant: None, print: false }
    }

    /// The same world, in which most stores are lost and recovered from; `None` for one that does not suit:
    /// placement has to replace stores, and only plain clients bear the loss of writes.
    pub fn with_disaster(mut self) -> Option<Self> {
        let settings = &mut self.settings;
        (
            settings.disaster,
            settings.deeds.replace,
            settings.deeds.leave,
            settings.deeds.leave_trouble,
        ) = (true, 0, 0, 0);
        let is_plain = settings.transactors + settings.owners == 0;
        (is_plain && settings.down_ms > 0 && settings.stores >= 3).then_some(self)
    }

    /// The same world, in which some puts go in as files, as those of a restore do.
    #[must_use]
    pub fn with_ingestion(mut self) -> Self {
        self.settings.ingestion = true;
        self
    }

    /// The same world, in which the files of one store get damaged again and again.
    #[must_use]
    pub fn with_damage(mut self) -> Self {
        self.settings.deeds.damage = 6;
        self
    }

    /// The same world with consistency checks, and with a replica that diverges at the end.
    #[must_use]
    pub fn with_consistency_checks(mut self) -> Self {
        self.settings.consistency = true;
        self
    }

    /// Reads what [`Case::to_text`] wrote.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        serde_json::from_str(text).map_err(|error| error.to_string())
    }

    /// As text, to be kept.
    pub fn to_text(&self) -> String {
        serde_json::to_string_pretty(self).expect("settings are plain numbers") + "\n"
    }

    /// With a story. It is that of the bug that was put in, if one was.
    #[must_use]
    pub fn with_story(mut self, story: &str) -> Self {
        self.shows = self.mutant.or(self.shows);
        story.clone_into(&mut self.story);
        self
    }

    /// Another world with the same settings.
    #[must_use]
    pub fn another(&self, seed: u64) -> Self {
        Self { seed, ..self.clone() }
    }

    /// With a bug put in.
    #[must_use]
    pub fn with(mut self, mutant: Mutant) -> Self {
        self.mutant = Some(mutant);
        self.settings.consistency |=
            matches!(mutant, Mutant::ChecksumAfterBatch | Mutant::ChecksumOfRawOnly);
        let needs_damage =
            matches!(mutant, Mutant::ExcisedWithoutQuarantine | Mutant::QuarantineNotDurable);
        if needs_damage { self.with_damage() } else { self }
    }

    /// Printing everything that happens.
    #[must_use]
    pub fn printed(mut self) -> Self {
        self.print = true;
        self
    }
}
