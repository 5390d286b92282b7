//! Per-node capacity, reserved amount and free amount of one countable resource.

/// A node's whole capacity, in hundredths of a percent. This scale registers a small reservation on
/// a large node, while nodes of almost the same size still tie.
pub(super) const FULL_SHARE: u32 = 10_000;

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

    /// Returns the reserved amount, and the capacity multiplied by `1 + overcommit`.
    fn usage(&self, at: usize, overcommit: f64) -> (u128, u128) {
        let capacity = self.capacity.get(at).copied().unwrap_or_default();
        let extra = (capacity as f64 * overcommit).round() as i128;
        (
            self.reserved.get(at).copied().unwrap_or_default(),
            u128::from(capacity).saturating_add_signed(extra),
        )
    }

    /// Returns by how much reserving `amount` would exceed the node's capacity, or 0 if `amount`
    /// is 0.
    pub(super) fn shortfall(&self, at: usize, amount: u64, overcommit: f64) -> u128 {
        let (reserved, capacity) = self.usage(at, overcommit);
        if amount == 0 { 0 } else { (reserved + u128::from(amount)).saturating_sub(capacity) }
    }

    /// Returns the share of the capacity that is used after reserving `amount`, at most
    /// [`FULL_SHARE`]. Returns `None` if `amount` is 0.
    pub(super) fn share_after(&self, at: usize, amount: u64, overcommit: f64) -> Option<u32> {
        if amount == 0 {
            return None;
        }
        let (reserved, capacity) = self.usage(at, overcommit);
        let full = u128::from(FULL_SHARE);
        let share = ((reserved + u128::from(amount)) * full).checked_div(capacity);
        Some(share.map_or(FULL_SHARE, |it| it.min(full) as u32))
    }

    /// Returns the amount that can still be reserved with the given overcommit.
    #[inline]
    pub(super) fn available(&self, at: usize, overcommit: f64) -> u64 {
        if overcommit == 0.0 {
            return self.free(at);
        }
        let (reserved, capacity) = self.usage(at, overcommit);
        u64::try_from(capacity.saturating_sub(reserved)).unwrap_or(u64::MAX)
    }

    pub(super) fn free(&self, at: usize) -> u64 {
        self.free.get(at).copied().unwrap_or_default()
    }
}
