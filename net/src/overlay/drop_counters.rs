//! Reads the nftables counters of dropped packets. Counting adds no cost for accepted packets.

use parking_lot::Mutex;
use std::io;

use super::nft_rules::RULES;
use crate::host::netlink::{
    ATTRIBUTES_OFFSET, BUFFER_BYTES, DUMP, REQUEST, attribute, encode_attribute, message, open, read_dump,
    receive,
};

const SUBSYSTEM: u16 = 10 << 8;
const NEW_OBJECT: u16 = SUBSYSTEM | 18;
const GET_OBJECT: u16 = SUBSYSTEM | 19;
/// `NFPROTO_INET`, the table family that covers both IPv4 and IPv6.
const INET: u8 = 1;
const TABLE: u16 = 1;
const NAME: u16 = 2;
const CONTENT: u16 = 4;
const PACKETS: u16 = 2;
/// Maximum number of reads per dump. Shoal's table has only a few counters.
const READS_MAX: usize = 16;

/// Reason why the rules dropped a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DropReason {
    /// Sent from one overlay network to another.
    CrossNetwork,
    /// The source address is outside the sender's network.
    Foreign,
    /// Sent to the gateway of another network.
    Entering,
}

impl DropReason {
    pub(super) const ALL: [Self; 3] = [Self::CrossNetwork, Self::Foreign, Self::Entering];

    /// Returns the name used in counters and metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::CrossNetwork => "crossing",
            Self::Foreign => "foreign",
            Self::Entering => "entering",
        }
    }

    /// Returns the name of the nftables counter.
    pub(super) fn counter(self) -> String {
        format!("refused_{}", self.name())
    }
}

type Counts = [u64; DropReason::ALL.len()];

/// Cumulative drop counts. They are kept here because replacing the nftables table resets the
/// kernel's counters.
#[derive(Debug, Default)]
struct Tally {
    /// Sum of the counts of previous tables.
    before: Counts,
    /// Last counts read from the current table.
    now: Counts,
}

impl Tally {
    fn update(&mut self, counts: Counts) {
        for (at, count) in counts.into_iter().enumerate() {
            if count < self.now[at] {
                self.before[at] += self.now[at];
            }
            self.now[at] = count;
        }
    }

    /// Records that the table was replaced and its counters restarted at zero.
    fn reset_tally(&mut self) {
        self.update(Counts::default());
    }

    fn totals(&self) -> Counts {
        std::array::from_fn(|at| self.before[at] + self.now[at])
    }
}

/// Counts of packets dropped by this host's rules since the daemon started.
#[derive(Debug, Default)]
pub(super) struct RefusedPacketCounts(Mutex<Tally>);

impl RefusedPacketCounts {
    /// Returns the totals by reason. Uses the last known counts if the kernel query fails.
    pub(super) fn totals(&self) -> Vec<(&'static str, u64)> {
        let mut tally = self.0.lock();
        refresh(&mut tally);
        DropReason::ALL.map(DropReason::name).into_iter().zip(tally.totals()).collect()
    }

    /// Runs `replace`, which replaces or deletes the table, and preserves the counts so far.
    pub(super) fn across<T>(&self, replace: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let mut tally = self.0.lock();
        refresh(&mut tally);
        let replaced = replace()?;
        tally.reset_tally();
        Ok(replaced)
    }
}

fn refresh(tally: &mut Tally) {
    match read_rule_counters() {
        Ok(counts) => tally.update(counts),
        Err(error) => tracing::debug!(%error, "failed to read nftables drop counters"),
    }
}

fn our_table() -> Vec<u8> {
    encode_attribute(TABLE, &[RULES.as_bytes(), &[0]].concat())
}

fn read_rule_counters() -> io::Result<Counts> {
    let socket = open()?;
    socket.send(&message(GET_OBJECT, REQUEST | DUMP, INET, &our_table()))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut counts = Counts::default();
    for _ in 0..READS_MAX {
        let count = receive(&socket, &mut buffer)?;
        if read(&buffer[..count], &mut counts)? {
            return Ok(counts);
        }
    }
    Err(io::Error::other("incomplete netlink response"))
}

/// Parses one chunk of the dump into `counts`. Returns whether the dump is complete.
fn read(response: &[u8], counts: &mut Counts) -> io::Result<bool> {
    read_dump(response, |kind, body| {
        if kind == NEW_OBJECT {
            read_counter(body.get(ATTRIBUTES_OFFSET..).unwrap_or_default(), counts);
        }
    })
}

fn read_counter(body: &[u8], counts: &mut Counts) {
    let text = |number| attribute(body, number).map(|bytes| bytes.strip_suffix(&[0]).unwrap_or(bytes));
    if text(TABLE) != Some(RULES.as_bytes()) {
        return;
    }
    let at = DropReason::ALL.iter().position(|why| text(NAME) == Some(why.counter().as_bytes()));
    let packets = attribute(body, CONTENT).and_then(|content| attribute(content, PACKETS));
    let packets = packets.and_then(|bytes| <[u8; 8]>::try_from(bytes).ok()).map(u64::from_be_bytes);
    if let (Some(at), Some(packets)) = (at, packets) {
        counts[at] = packets;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::host::netlink::{DONE, ERROR};

    fn counter(table: &str, name: &str, packets: u64) -> Vec<u8> {
        let text = |text: &str| [text.as_bytes(), &[0]].concat();
        let content =
            [encode_attribute(1, &1500_u64.to_be_bytes()), encode_attribute(2, &packets.to_be_bytes())]
                .concat();
        let body = [
            encode_attribute(TABLE, &text(table)),
            encode_attribute(NAME, &text(name)),
            encode_attribute(CONTENT, &content),
        ]
        .concat();
        message(NEW_OBJECT, 0, INET, &body)
    }

    #[test]
    fn counters_are_parsed_from_dump() {
        let mut counts = Counts::default();
        let first = [
            counter("shoal", "refused_foreign", 7),
            counter("other", "refused_crossing", 9),
            counter("shoal", "nobodys", 9),
        ];
        assert!(!read(&first.concat(), &mut counts).unwrap());
        let last = [counter("shoal", "refused_entering", 1 << 40), message(DONE, 0, 0, &[])];
        assert!(read(&last.concat(), &mut counts).unwrap());
        assert_eq!(counts, [0, 7, 1 << 40]);
        let refused = message(ERROR, 0, 1, &[]);
        assert!(read(&refused, &mut counts).is_err());
    }

    proptest! {
        /// No observed count is lost or counted twice, however often the table is replaced.
        #[test]
        fn drop_totals_survive_table_replacement(
            tables in prop::collection::vec((prop::collection::vec(0u64..100, 1..5), any::<bool>()), 0..6),
        ) {
            let (mut tally, mut all) = (Tally::default(), 0);
            for (steps, is_known) in tables {
                let mut count = 0;
                for step in steps {
                    count += step;
                    tally.update([count, 0, count]);
                    prop_assert_eq!(tally.totals(), [all + count, 0, all + count]);
                }
                all += count;
                if is_known {
                    tally.reset_tally();
                } else {
                    // Another program deleted the table, and it was recreated between two reads.
                    tally.update(Counts::default());
                }
            }
            prop_assert_eq!(tally.totals(), [all, 0, all]);
        }
    }
}
