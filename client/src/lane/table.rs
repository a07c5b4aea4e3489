//! A generational slot table. An id holds the slot index in its low 32 bits and the slot's
//! generation in its high 32 bits, so a duplicate or late response cannot match a newer request.

/// A table of values addressed by generational ids.
pub(crate) struct IdTable<T> {
    slots: Vec<TableSlot<T>>,
    free: Vec<u32>,
}

struct TableSlot<T> {
    generation: u32,
    value: Option<T>,
}

impl<T> Default for IdTable<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> IdTable<T> {
    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Inserts an entry and returns its id, which is never 0.
    pub(crate) fn insert(&mut self, value: T) -> u64 {
        let at = self.free.pop().unwrap_or_else(|| {
            self.slots.push(TableSlot { generation: 0, value: None });
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[at as usize];
        slot.generation = slot.generation.wrapping_add(1).max(1);
        slot.value = Some(value);
        (u64::from(slot.generation) << 32) | u64::from(at)
    }

    /// Removes and returns the entry with this id.
    pub(crate) fn remove(&mut self, id: u64) -> Option<T> {
        let at = id as u32;
        let slot = self.slots.get_mut(at as usize)?;
        if u64::from(slot.generation) != id >> 32 {
            return None;
        }
        let value = slot.value.take()?;
        self.free.push(at);
        Some(value)
    }

    /// Removes and returns every entry for which `chosen` returns true.
    pub(crate) fn take_if(&mut self, chosen: impl Fn(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for (at, slot) in self.slots.iter_mut().enumerate() {
            if let Some(value) = slot.value.take_if(|value| chosen(value)) {
                taken.push(value);
                self.free.push(at as u32);
            }
        }
        taken
    }
}
