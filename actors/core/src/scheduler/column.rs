//! Per-node capacity, reserved amount and free amount of one countable resource.

/// Amounts of one resource, by dense node index.
#[derive(Debug, Clone, Default)]
pub(super) struct Column {
    capacity: Vec<u64>,
    // `u128` so that the sum cannot overflow, even with huge reservations or a node that shrank.
    reserved: Vec<u128>,
    free: Vec<u64>,
}

impl Column {
    fn grow(&mut self, len: usize) {
        if self.free.len() < len {
            self.capacity.resize(len, 0);
            self.reserved.resize(len, 0);
            self.free.resize(len, 0);
        }
    }

    fn refresh(&mut self, at: usize) {
        let left = u128::from(self.capacity[at]).saturating_sub(self.reserved[at]);
        self.free[at] = u64::try_from(left).unwrap_or(u64::MAX);
    }

    pub(super) fn set_capacity(&mut self, slot: u32, amount: u64) {
        let at = slot as usize;
        self.grow(at + 1);
        self.capacity[at] = amount;
        self.refresh(at);
    }

    pub(super) fn reserve(&mut self, slot: u32, amount: u64) {
        let at = slot as usize;
        self.grow(at + 1);
        self.reserved[at] += u128::from(amount);
        self.refresh(at);
    }

    pub(super) fn release(&mut self, slot: u32, amount: u64) {
        let at = slot as usize;
        self.grow(at + 1);
        self.reserved[at] = self.reserved[at].saturating_sub(u128::from(amount));
        self.refresh(at);
    }

    pub(super) fn clear(&mut self, slot: u32) {
        if let Some(reserved) = self.reserved.get_mut(slot as usize) {
            *reserved = 0;
            self.set_capacity(slot, 0);
        }
    }

    /// Returns by how much reserving `amount` would exceed the node's capacity, or 0 if `amount`
    /// is 0.
    pub(super) fn shortfall(&self, at: usize, amount: u64) -> u128 {
        let reserved = self.reserved.get(at).copied().unwrap_or_default() + u128::from(amount);
        let capacity = self.capacity.get(at).copied().unwrap_or_default();
        if amount == 0 { 0 } else { reserved.saturating_sub(u128::from(capacity)) }
    }

    pub(super) fn free(&self, at: usize) -> u64 {
        self.free.get(at).copied().unwrap_or_default()
    }
}
