//! Checks that the Raft logs on the managers' disks agree and that no committed entry is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_model::NodeId;
use shoal_model::time_scale::TimeScale;
use shoal_raft::DataKey;
use shoal_raft::inspect::{
    COMMITTED, EntryId, KEY, LeaderTerm, Record, SNAPSHOT, Segment, Written, committed, data_keys,
    snapshot_index,
};
use tokio::time::Instant;

use crate::storage::disk::{Files, SimDisk};
use crate::world::host::UnlockKeys;

/// Interval between reads of the logs. The logs are also read whenever a node goes down.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of remembered entries. The oldest are dropped first.
const ENTRIES_MAX: usize = 100_000;

/// The sets of Raft voters. During joint consensus there are two sets: the old voters and the new
/// voters.
type Voters = Vec<BTreeSet<NodeId>>;

/// One host's on-disk log, as far as it has been read.
#[derive(Default)]
struct Log {
    /// Raw content of the key file. `keys` holds the data keys decoded from it.
    key: Vec<u8>,
    keys: Arc<[DataKey]>,
    segments: BTreeMap<String, Segment>,
    node: Option<NodeId>,
    /// The leader term that wrote each entry, by index.
    entries: BTreeMap<u64, LeaderTerm>,
    voters: BTreeMap<u64, Voters>,
    purged: Option<EntryId>,
    snapshot: u64,
    /// Newest index that this node has applied.
    committed: u64,
    /// The latest committed entry according to the host's commit file.
    stored_commit: Option<EntryId>,
    /// Number of unsynced writes that the disk has lost.
    unsynced_lost: u64,
    /// Whether durable data was corrupted and the node has not caught up since.
    is_corrupted: bool,
}

impl Log {
    fn last(&self) -> u64 {
        let entry = self.entries.last_key_value().map_or(0, |(index, _)| *index);
        entry.max(self.purged.map_or(0, |at| at.index)).max(self.snapshot)
    }

    /// Returns whether the log has this entry or a snapshot that covers it.
    fn holds(&self, at: EntryId) -> bool {
        self.entries.get(&at.index) == Some(&at.leader_term)
            || self.purged.is_some_and(|purged| at.index <= purged.index)
            || at.index <= self.snapshot
    }

    fn leader_term_before(&self, index: u64) -> Option<LeaderTerm> {
        let before = index.checked_sub(1)?;
        let purged = self.purged.filter(|at| at.index == before).map(|at| at.leader_term);
        self.entries.get(&before).copied().or(purged)
    }

    fn purge(&mut self, upto: EntryId) {
        let is_new = self.purged.is_none_or(|before| before.index < upto.index);
        if is_new && self.entries.get(&upto.index) != Some(&upto.leader_term) {
            // A snapshot replaced the entries, so the known voters are unreliable. The membership
            // entry that named these voters may never have been committed, or a newer membership
            // entry may have been purged between two checks.
            self.voters.clear();
        }
        self.entries = self.entries.split_off(&(upto.index + 1));
        // The last membership before the purge point still applies.
        let effective = self.voters.range(..=upto.index).next_back().map_or(0, |(index, _)| *index);
        self.voters = self.voters.split_off(&effective);
        self.purged = self.purged.max(Some(upto));
    }

    /// Removes the entries from index `since` onward. Returns the index of the first removed entry
    /// if that entry was committed. Returns `None` while the log is recovering from corruption.
    fn cut(&mut self, since: u64) -> Option<u64> {
        let first = self.entries.range(since..).next().map(|(index, _)| *index);
        self.entries.split_off(&since);
        self.voters.split_off(&since);
        first.filter(|first| *first <= self.committed && !self.is_corrupted)
    }
}

/// The logs of all hosts and the single history that they must share.
#[derive(Default)]
pub struct Logs {
    logs: BTreeMap<usize, Log>,
    seen: BTreeMap<usize, (u64, u64)>,
    /// Digest of each entry's content, and the leader term of the entry before it.
    entries: BTreeMap<EntryId, (u64, Option<LeaderTerm>)>,
    /// The leader term that wrote each committed entry, by index.
    committed: BTreeMap<u64, LeaderTerm>,
    /// Nodes that restarted with an empty log, each with its host and the latest committed entry at
    /// that time.
    recreated: BTreeMap<NodeId, (usize, EntryId)>,
    unlock_keys: UnlockKeys,
    time_scale: TimeScale,
    next: Option<Instant>,
    up: BTreeSet<usize>,
}

/// Returns whether a majority of one group and a majority of the other can be disjoint.
fn may_disagree(one: &BTreeSet<NodeId>, other: &BTreeSet<NodeId>) -> bool {
    let both = one.intersection(other).count();
    // Minimum number of shared members in any majority of `group`.
    let least = |group: &BTreeSet<NodeId>| (group.len() / 2 + 1).saturating_sub(group.len() - both);
    least(one) + least(other) <= both
}

/// Returns whether every majority of the old voters overlaps every majority of the new ones.
fn is_one_step(before: &Voters, after: &Voters) -> bool {
    before.iter().any(|one| after.iter().any(|other| !may_disagree(one, other)))
}

impl Logs {
    #[must_use]
    pub fn new(time_scale: TimeScale, unlock_keys: UnlockKeys) -> Self {
        Self { time_scale, unlock_keys, ..Self::default() }
    }

    /// Checks the disks if the interval has elapsed or a host went down. `applied` holds each
    /// running manager's applied index.
    pub fn observe(
        &mut self,
        disks: &[SimDisk],
        applied: &BTreeMap<usize, u64>,
        up: impl Iterator<Item = usize>,
    ) -> Vec<String> {
        let up: BTreeSet<usize> = up.collect();
        let host_went_down = self.up.iter().any(|host| !up.contains(host));
        self.up = up;
        if !host_went_down && self.next.is_some_and(|next| Instant::now() < next) {
            return Vec::new();
        }
        self.check_now(disks, applied)
    }

    pub fn check_now(&mut self, disks: &[SimDisk], applied: &BTreeMap<usize, u64>) -> Vec<String> {
        self.next = Some(Instant::now() + self.time_scale.of(POLL_INTERVAL));
        let mut found = Vec::new();
        for (host, disk) in (1..).zip(disks) {
            let (version, damage_count) = self.seen.get(&host).copied().unwrap_or((u64::MAX, 0));
            if disk.damage_count() != damage_count {
                // The disk was corrupted, so discard the log state read from it so far.
                let log = self.logs.entry(host).or_default();
                let (key, keys) = (std::mem::take(&mut log.key), Arc::clone(&log.keys));
                *log = Log { key, keys, node: log.node, is_corrupted: true, ..Log::default() };
            }
            let (log, unsynced_lost) = (self.logs.entry(host).or_default(), disk.unsynced_lost());
            if std::mem::replace(&mut log.unsynced_lost, unsynced_lost) != unsynced_lost {
                // The commit file may have reverted to an older version.
                log.stored_commit = None;
            }
            let inspected = disk.inspect_at(version, |files| self.read(host, files));
            let version = inspected.map_or(version, |(version, broken)| {
                found.extend(broken);
                version
            });
            self.seen.insert(host, (version, disk.damage_count()));
        }
        found.extend(applied.iter().flat_map(|(host, index)| self.applied(*host, *index)));
        found.extend(self.majority());
        self.forget();
        found
    }

    fn newest(&self) -> Option<EntryId> {
        self.committed
            .last_key_value()
            .map(|(index, leader_term)| EntryId { index: *index, leader_term: *leader_term })
    }

    fn read(&mut self, host: usize, files: &Files) -> Vec<String> {
        let newest = self.newest();
        let log = self.logs.entry(host).or_default();
        let key = files.get(KEY).cloned().unwrap_or_default();
        if key != log.key {
            let keys = data_keys(&key, &self.unlock_keys.borrow()).unwrap_or_default();
            // Changing the unlock key keeps some of the data keys, so if the old and new key files
            // share any data key, they belong to the same log.
            if !keys.iter().any(|key| log.keys.contains(key)) {
                // The node has started an empty log, or the key file is corrupted.
                if let Some((node, newest)) = log.node.filter(|_| !log.is_corrupted).zip(newest) {
                    self.recreated.insert(node, (host, newest));
                }
                *log = Log { is_corrupted: log.is_corrupted, ..Log::default() };
            }
            (log.key, log.keys) = (key, keys);
        }
        if log.keys.is_empty() {
            return Vec::new();
        }
        let keys = Arc::clone(&log.keys);
        log.segments.retain(|name, _| files.contains_key(name));
        log.snapshot = files.get(SNAPSHOT).and_then(|bytes| snapshot_index(bytes)).unwrap_or(0);
        let mut records = Vec::new();
        for (name, bytes) in files.iter().filter(|(name, _)| Segment::is_segment_name(name)) {
            if !log.segments.contains_key(name) {
                let Some(segment) = Segment::open(name, bytes, &keys) else { continue };
                log.segments.insert(name.clone(), segment);
            }
            let segment = log.segments.get_mut(name).into_iter();
            records.extend(segment.flat_map(|s| std::iter::from_fn(|| s.next(bytes))));
        }
        let stored_commit = files.get(COMMITTED).and_then(|bytes| committed(bytes, &keys));
        let mut found: Vec<String> = records.into_iter().flat_map(|record| self.take(host, record)).collect();
        found.extend(stored_commit.and_then(|at| self.stored_commit(host, at)));
        found
    }

    /// Applies a record that the host has written to its log.
    fn take(&mut self, host: usize, record: Record) -> Vec<String> {
        let log = self.logs.entry(host).or_default();
        let mut found = Vec::new();
        let mut lost = |index: Option<u64>| {
            found.extend(index.map(|index| format!("h{host} lost committed entry {index}")));
        };
        match record {
            Record::SegmentStart { node, purged, last } => {
                log.node = Some(node);
                purged.into_iter().for_each(|upto| log.purge(upto));
                lost(log.cut(last.map_or(0, |at| at.index + 1)));
            }
            Record::Truncated(since) => lost(log.cut(since)),
            Record::Purged(upto) => log.purge(upto),
            Record::Entries(entries) => {
                let first = entries.first().map_or(0, |entry| entry.at.index);
                if log.node.is_some() && first > log.last() + 1 && !log.is_corrupted {
                    return vec![format!(
                        "h{host} left a gap: it appended entry {first} after entry {}",
                        log.last()
                    )];
                }
                // Rewriting an identical entry does not count as a loss.
                let other = entries.iter().find(|e| log.entries.get(&e.at.index) != Some(&e.at.leader_term));
                lost(other.and_then(|entry| log.cut(entry.at.index)));
                for entry in entries {
                    found.extend(self.entry(host, entry));
                }
            }
            Record::Other => {}
        }
        found
    }

    fn entry(&mut self, host: usize, Written { at, payload_hash: digest, voters }: Written) -> Vec<String> {
        let log = self.logs.entry(host).or_default();
        let mut found = Vec::new();
        let before = log.leader_term_before(at.index);
        if before.is_none() {
            // Entries were written and purged between two checks. They may have changed the voters.
            log.voters.clear();
        }
        let known = self.entries.entry(at).or_insert((digest, before));
        known.1 = known.1.or(before);
        if known.0 != digest || before.is_some_and(|before| known.1 != Some(before)) {
            let EntryId { index, leader_term } = at;
            found.push(format!("h{host} wrote a conflicting entry {index} in term {leader_term}"));
        }
        if let Some(after) = voters {
            // Skip the check if the log has a gap since the previous membership entry, because
            // entries replaced by a snapshot may have held an intermediate membership.
            let whole = |since: u64| {
                let between = log.entries.range(since..at.index).count();
                u64::try_from(between).is_ok_and(|between| between == at.index - since)
            };
            let before = log.voters.range(..at.index).next_back();
            let before = before.filter(|(since, before)| !is_one_step(before, &after) && whole(**since));
            if let Some((since, before)) = before {
                found.push(format!(
                    "entry {} replaces voters {before:?} of entry {since} with {after:?} without joint consensus",
                    at.index
                ));
            }
            log.voters.insert(at.index, after);
        }
        log.entries.insert(at.index, at.leader_term);
        found
    }

    /// Checks that the committed entry in the host's commit file never decreases.
    fn stored_commit(&mut self, host: usize, at: EntryId) -> Option<String> {
        let log = self.logs.entry(host).or_default();
        let before = log.stored_commit.replace(at)?;
        (before > at && !log.is_corrupted)
            .then(|| format!("the commit position of h{host} decreased from {before:?} to {at:?}"))
    }

    /// Records that a manager has applied its log up to index `upto`. Only committed entries are
    /// applied, so these entries are known to be committed.
    fn applied(&mut self, host: usize, upto: u64) -> Vec<String> {
        let log = self.logs.entry(host).or_default();
        let mut found = Vec::new();
        if log.last() < upto && !log.is_corrupted {
            found.push(format!("h{host} applied entry {upto}, but its durable log ends at {}", log.last()));
        }
        // Skip the entries that a snapshot covers, because the log may still hold stale entries at
        // those indexes until it is purged.
        let new = log.committed.max(log.snapshot).saturating_add(1)..=upto;
        for (index, leader_term) in
            if new.is_empty() { None } else { Some(log.entries.range(new)) }.into_iter().flatten()
        {
            let first = *self.committed.entry(*index).or_insert(*leader_term);
            if first != *leader_term {
                found.push(format!(
                    "entry {index} was committed with term {first}, but with term {leader_term} on h{host}"
                ));
            }
        }
        log.committed = log.committed.max(upto);
        found
    }

    /// Checks that the latest committed entry is on the disks of a majority of the voters.
    fn majority(&mut self) -> Option<String> {
        let at = self.newest()?;
        let EntryId { index, leader_term } = at;
        for log in self.logs.values_mut().filter(|log| log.holds(at)) {
            log.is_corrupted = false;
        }
        // Consider the membership at this entry and all later memberships. The leader may have used
        // any of these memberships to decide that a majority had stored the entry. A log that
        // starts with a snapshot lacks earlier memberships.
        let holding = self.logs.values().filter(|log| log.entries.get(&index) == Some(&leader_term));
        let (voting, log) = holding
            .filter_map(|log| Some((*log.voters.range(..=index).next_back()?.0, log)))
            .max_by_key(|(voting, _)| *voting)?;
        let elections: Vec<_> =
            log.voters.range(voting..).filter_map(|(_, groups)| groups.last().cloned()).collect();
        let voters = elections.first()?;
        // A node that has regained the entries from before its log was reset has lost nothing.
        let lacks = |(host, before): &(usize, EntryId)| {
            self.logs.get(host).is_some_and(|log| !log.is_corrupted && !log.holds(*before))
        };
        self.recreated.retain(|_, started| lacks(started));
        // A later entry may have removed this voter. That entry may be committed even if all nodes
        // that store it are down.
        let still_votes = |node: &NodeId| {
            let mut later = self.logs.values().flat_map(|log| log.voters.range(voting..));
            later.all(|(_, groups)| groups.last().is_none_or(|voters| voters.contains(node)))
        };
        // A node that has not rejoined consensus yet cannot vote.
        let participates = |(node, (host, _)): &(&NodeId, &(usize, EntryId))| {
            voters.contains(*node)
                && still_votes(node)
                && self.logs.get(host).is_some_and(|log| log.node == Some(**node))
        };
        // Do not report a voter that reset its log if a snapshot skipped entries. The skipped
        // entries may have removed that voter.
        let is_superseded = self.logs.values().any(|log| log.committed > index);
        if let Some((_, (host, EntryId { index, leader_term }))) =
            self.recreated.iter().find(participates).filter(|_| !is_superseded)
        {
            return Some(format!(
                "h{host} is a voter, but has reset its log and lacks entry {index} of term {leader_term}"
            ));
        }
        let of = |id: &NodeId| self.logs.values().find(|log| log.node == Some(*id) && !log.is_corrupted);
        // Nodes whose disks were wiped or corrupted are exempt.
        let fail = |voters: &BTreeSet<NodeId>| {
            voters.iter().filter(|id| of(id).is_some_and(|log| !log.holds(at))).count()
        };
        elections.iter().all(|voters| fail(voters) * 2 >= voters.len()).then(|| {
            let (fails, voters) = (fail(voters), voters.len());
            format!(
                "entry {index} of term {leader_term} is committed, but {fails} of {voters} voters lack it"
            )
        })
    }

    fn forget(&mut self) {
        while self.entries.len() > ENTRIES_MAX {
            self.entries.pop_first();
        }
        while self.committed.len() > ENTRIES_MAX {
            self.committed.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u128) -> NodeId {
        NodeId::from_u128(id)
    }

    fn at(term: u64, index: u64) -> EntryId {
        EntryId { index, leader_term: LeaderTerm { term, leader: node(9) } }
    }

    fn group(ids: &[u128]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| node(*id)).collect()
    }

    fn entry(term: u64, index: u64) -> Written {
        Written { at: at(term, index), payload_hash: term * 1_000 + index, voters: None }
    }

    fn with_voters(term: u64, index: u64, groups: &[&[u128]]) -> Written {
        Written { voters: Some(groups.iter().map(|ids| group(ids)).collect()), ..entry(term, index) }
    }

    /// Returns the logs of three voters with the same three committed entries.
    fn logs() -> Logs {
        let mut logs = Logs::default();
        for host in 1..=3 {
            let node = node(host as u128);
            assert!(logs.take(host, Record::SegmentStart { node, purged: None, last: None }).is_empty());
            let entries = vec![with_voters(1, 0, &[&[1, 2, 3]]), entry(1, 1), entry(1, 2)];
            assert!(logs.take(host, Record::Entries(entries)).is_empty());
            assert!(logs.applied(host, 2).is_empty());
        }
        assert_eq!(logs.majority(), None);
        logs
    }

    #[test]
    fn uncommitted_entries_may_be_replaced() {
        let mut logs = logs();
        assert!(logs.take(1, Record::Entries(vec![entry(1, 3), entry(1, 4)])).is_empty());
        assert!(logs.take(2, Record::Entries(vec![entry(2, 3)])).is_empty());
        assert!(logs.take(3, Record::Entries(vec![entry(2, 3)])).is_empty());
        assert!(logs.applied(2, 3).is_empty() && logs.majority().is_none());
        assert!(logs.take(1, Record::Truncated(3)).is_empty());
        assert!(logs.take(1, Record::Entries(vec![entry(2, 3)])).is_empty());
        assert!(logs.take(1, Record::Entries(vec![entry(2, 3), entry(2, 4)])).is_empty());
        assert!(logs.applied(1, 3).is_empty() && logs.majority().is_none());
        // Entries covered by a snapshot are not lost.
        assert!(logs.take(3, Record::Purged(at(2, 3))).is_empty());
        assert!(
            logs.take(
                3,
                Record::SegmentStart { node: node(3), purged: Some(at(2, 3)), last: Some(at(2, 3)) }
            )
            .is_empty()
        );
        assert!(logs.take(3, Record::Entries(vec![entry(2, 4)])).is_empty());
        assert!(logs.applied(3, 4).is_empty() && logs.applied(1, 4).is_empty() && logs.majority().is_none());
    }

    #[test]
    fn membership_replaced_by_snapshot_is_ignored() {
        let mut logs = logs();
        // A partitioned leader removed itself from the voters, then received a snapshot from the
        // majority that continued without it.
        let leaves = vec![with_voters(1, 3, &[&[1, 2, 3], &[1, 3]])];
        assert!(logs.take(2, Record::Entries(leaves)).is_empty());
        let later = |from: u64| (from..=9).map(|index| entry(2, index)).collect::<Vec<_>>();
        for host in [1, 3] {
            assert!(logs.take(host, Record::Entries(later(3))).is_empty());
        }
        logs.logs.get_mut(&2).unwrap().snapshot = 8;
        assert!(logs.take(2, Record::Purged(at(2, 8))).is_empty());
        assert!(logs.take(2, Record::Entries(later(9))).is_empty());
        // Host 2 and one other host form a majority.
        for host in [2, 3] {
            assert!(logs.take(host, Record::Entries(vec![entry(3, 10)])).is_empty());
            assert!(logs.applied(host, 10).is_empty());
        }
        assert_eq!(logs.majority(), None);
    }

    #[test]
    fn lost_or_conflicting_committed_entry_is_reported() {
        for record in [
            Record::Truncated(2),
            Record::SegmentStart { node: node(1), purged: None, last: Some(at(1, 1)) },
            Record::Entries(vec![entry(2, 2)]),
        ] {
            assert_eq!(logs().take(1, record), ["h1 lost committed entry 2"]);
        }
        let mut is_corrupted = logs();
        is_corrupted.logs.entry(1).or_default().is_corrupted = true;
        assert!(is_corrupted.take(1, Record::Truncated(2)).is_empty());
        let mut two = logs();
        two.take(1, Record::Entries(vec![entry(2, 3)]));
        two.take(2, Record::Entries(vec![entry(3, 3)]));
        two.applied(1, 3);
        assert_eq!(two.applied(2, 3), ["entry 3 was committed with term 2, but with term 3 on h2"]);
        assert_eq!(two.applied(3, 3), ["h3 applied entry 3, but its durable log ends at 2"]);
    }

    #[test]
    fn voter_may_reset_its_log_if_the_checker_missed_purged_entries() {
        let mut logs = logs();
        logs.recreated.insert(node(2), (2, at(1, 2)));
        logs.take(2, Record::Truncated(0));
        logs.take(1, Record::Entries(vec![entry(1, 3)]));
        assert!(logs.applied(1, 3).is_empty());
        assert!(logs.majority().is_some_and(|found| found.contains("has reset its log")));
        logs.take(1, Record::Purged(at(1, 9)));
        logs.take(1, Record::Entries(vec![entry(1, 10)]));
        logs.applied(1, 10);
        assert_eq!(logs.majority(), None, "expected no violation: entries 4 to 9 may have removed voter h2");
    }

    #[test]
    fn voter_may_reset_its_log_if_the_checker_missed_entries_before_the_purge_point() {
        let mut logs = logs();
        logs.recreated.insert(node(2), (2, at(1, 2)));
        logs.take(2, Record::Truncated(0));
        logs.logs.entry(1).or_default().snapshot = 9;
        logs.take(1, Record::Entries(vec![entry(1, 9), entry(1, 10)]));
        logs.take(1, Record::Purged(at(1, 9)));
        logs.applied(1, 10);
        assert_eq!(logs.majority(), None, "expected no violation: entries 3 to 8 may have removed voter h2");
    }

    #[test]
    fn voter_may_reset_its_log_if_a_snapshot_skips_entries() {
        let mut logs = logs();
        logs.recreated.insert(node(2), (2, at(1, 2)));
        logs.take(2, Record::Truncated(0));
        logs.logs.entry(1).or_default().snapshot = 5;
        logs.applied(1, 5);
        assert_eq!(logs.majority(), None, "expected no violation: entries 3 to 5 may have removed voter h2");
        logs.take(1, Record::Entries((3..7).map(|index| entry(1, index)).collect()));
        logs.applied(1, 6);
        assert!(logs.majority().is_some_and(|found| found.contains("has reset its log")));
    }

    #[test]
    fn voter_may_reset_its_log_if_a_later_entry_removes_the_voter() {
        let mut logs = logs();
        logs.recreated.insert(node(2), (2, at(1, 2)));
        logs.take(2, Record::Truncated(0));
        assert!(logs.majority().is_some_and(|found| found.contains("has reset its log")));
        logs.take(1, Record::Entries(vec![with_voters(1, 3, &[&[1, 3]])]));
        assert_eq!(logs.majority(), None, "expected no violation: entry 3 removes h2 and may be committed");
    }

    #[test]
    fn different_entries_with_same_term_and_index_are_reported() {
        let mut logs = logs();
        assert!(logs.take(1, Record::Entries(vec![entry(2, 3)])).is_empty());
        let other = Written { payload_hash: 7, ..entry(2, 3) };
        assert_eq!(logs.take(2, Record::Entries(vec![other])).len(), 1);
        // The same entry with a different predecessor is reported too.
        logs.take(3, Record::Entries(vec![entry(3, 3), entry(3, 4)]));
        logs.take(1, Record::Entries(vec![entry(2, 3), entry(3, 4)]));
        assert_eq!(logs.take(1, Record::Entries(vec![entry(3, 4)])).len(), 1);
    }

    #[test]
    fn entry_without_majority_is_reported_unless_disks_failed() {
        let mut logs = logs();
        logs.take(1, Record::Entries(vec![entry(1, 3)]));
        logs.applied(1, 3);
        assert_eq!(
            logs.majority().as_deref(),
            Some("entry 3 of term 1 is committed, but 2 of 3 voters lack it")
        );
        logs.logs.entry(2).or_default().is_corrupted = true;
        assert_eq!(logs.majority(), None);
        logs.take(2, Record::Entries(vec![entry(1, 3)]));
        assert!(logs.majority().is_none() && !logs.logs[&2].is_corrupted);
    }

    #[test]
    fn voter_whose_log_was_reset_is_reported() {
        let mut logs = logs();
        logs.read(1, &Files::from([(KEY.to_owned(), vec![1; 32])]));
        assert_eq!(logs.majority(), None, "expected no violation before h1 rejoins Raft");
        logs.take(1, Record::SegmentStart { node: node(1), purged: None, last: None });
        assert!(
            logs.majority()
                .is_some_and(|violation| violation.starts_with("h1 is a voter, but has reset its log"))
        );
        // The violation clears once the node has caught up.
        logs.take(1, Record::Entries(vec![with_voters(1, 0, &[&[1, 2, 3]]), entry(1, 1), entry(1, 2)]));
        assert_eq!(logs.majority(), None);
        // A node that is no longer a voter may reset its log.
        for host in 1..=2 {
            logs.take(
                host,
                Record::Entries(vec![
                    with_voters(1, 3, &[&[1, 2, 3], &[1, 2]]),
                    with_voters(1, 4, &[&[1, 2]]),
                ]),
            );
            logs.applied(host, 4);
        }
        logs.read(3, &Files::from([(KEY.to_owned(), vec![1; 32])]));
        assert_eq!(logs.majority(), None);
    }

    #[test]
    fn decreasing_commit_index_is_reported() {
        let mut logs = logs();
        assert_eq!(logs.stored_commit(1, at(1, 2)), None);
        assert_eq!(logs.stored_commit(2, at(1, 1)), None);
        assert!(logs.stored_commit(1, at(1, 1)).is_some());
    }

    #[test]
    fn membership_change_requires_overlapping_majorities() {
        let change =
            |groups: &[&[u128]]| logs().take(1, Record::Entries(vec![with_voters(1, 3, groups)])).len();
        assert_eq!(change(&[&[1, 2, 3]]), 0);
        assert_eq!(change(&[&[1, 2, 3, 4]]), 0, "adding one voter should be allowed");
        assert_eq!(change(&[&[1, 2]]), 0, "removing one voter should be allowed");
        assert_eq!(change(&[&[1, 2, 3], &[3, 4, 5]]), 0, "joint consensus should be allowed");
        assert_eq!(change(&[&[1, 2, 4]]), 1, "replacing a voter in one step should be reported");
        assert_eq!(change(&[&[1, 2, 3, 4, 5]]), 1, "adding two voters at once should be reported");
        let mut logs = logs();
        let steps = vec![with_voters(1, 3, &[&[1, 2, 3], &[3, 4, 5]]), with_voters(1, 4, &[&[3, 4, 5]])];
        assert!(logs.take(1, Record::Entries(steps)).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn disks_are_read_periodically_and_when_host_goes_down() {
        let mut logs = Logs::default();
        let disks = [SimDisk::new(1, Default::default())];
        // The host claims to have applied entries that its disk does not hold.
        let mut observe =
            |up: &[usize]| logs.observe(&disks, &BTreeMap::from([(1, 5)]), up.iter().copied()).len();
        assert_eq!((observe(&[1, 2]), observe(&[1, 2]), observe(&[1]), observe(&[1])), (1, 0, 1, 0));
        tokio::time::advance(POLL_INTERVAL).await;
        assert_eq!(observe(&[1]), 1);
    }
}
