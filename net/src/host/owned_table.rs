//! Creates nftables tables that belong to a netlink socket (Linux 5.12).
//!
//! No other program can change such a table, `nft flush ruleset` skips it, and the kernel removes it
//! when the socket closes. The `nft` tool cannot keep the socket open, so the rules are encoded here,
//! following `linux/netfilter/nf_tables.h`. Attribute numbers are named where they are used.

use std::io;

use socket2::Socket;

use super::netlink::{
    self, ACKNOWLEDGE, ATTRIBUTES_OFFSET, BUFFER_BYTES, ERROR, REQUEST, encode_attribute, message,
};

const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;
const NESTED: u16 = 0x8000;
const OWNER: u32 = 2;

pub(crate) const IPV4: u8 = 2;
pub(crate) const OUTPUT: u32 = 3;

/// A base chain. Each rule is a list of [expressions](expression).
pub(crate) struct Chain {
    pub(crate) name: &'static str,
    /// `filter` or `nat`.
    pub(crate) kind: &'static str,
    pub(crate) hook: u32,
    pub(crate) priority: i32,
    pub(crate) rules: Vec<Vec<Vec<u8>>>,
}

pub(crate) struct Table {
    pub(crate) family: u8,
    pub(crate) name: &'static str,
    pub(crate) chains: Vec<Chain>,
}

impl Table {
    /// Creates the table in the calling thread's namespace, until the returned socket is closed. On an
    /// older kernel, creates or replaces an ordinary table.
    pub(crate) fn install(&self) -> io::Result<Socket> {
        // Name and flags.
        match self.commit(vec![self.change(NEW_TABLE, 0, &[number(2, OWNER)])]) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EINVAL)) => {
                self.commit([NEW_TABLE, DELETE_TABLE, NEW_TABLE].map(|kind| self.change(kind, 0, &[])).into())
            }
            installed => installed,
        }
    }

    /// Commits `changes` and the chains in one transaction.
    fn commit(&self, mut changes: Vec<Vec<u8>>) -> io::Result<Socket> {
        for chain in &self.chains {
            // Hook number and priority.
            let hook = [number(1, chain.hook), encode_attribute(2, &chain.priority.to_be_bytes())];
            // Name, hook and type.
            changes.push(self.change(
                NEW_CHAIN,
                0,
                &[text(3, chain.name), nested(4, &hook), text(7, chain.kind)],
            ));
            let rule =
                |rule: &Vec<Vec<u8>>| self.change(NEW_RULE, APPEND, &[text(2, chain.name), nested(4, rule)]);
            changes.extend(chain.rules.iter().map(rule));
        }
        let socket = netlink::open()?;
        socket.send(&[delimiter(BATCH_BEGIN), changes.concat(), delimiter(BATCH_END)].concat())?;
        let (mut buffer, mut acknowledged) = (vec![0; BUFFER_BYTES], 0);
        while acknowledged < changes.len() {
            let length = netlink::receive(&socket, &mut buffer)?;
            let mut rest = &buffer[..length];
            while let Some((ERROR, body)) = netlink::next_message(&mut rest) {
                netlink::error(body)?;
                acknowledged += 1;
            }
        }
        Ok(socket)
    }

    /// Encodes a message about this table. Its name is attribute 1 of every message.
    fn change(&self, kind: u16, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
        let create = if kind == DELETE_TABLE { 0 } else { CREATE };
        let attributes = [text(1, self.name), attributes.concat()].concat();
        message(SUBSYSTEM << 8 | kind, REQUEST | ACKNOWLEDGE | create | flags, self.family, &attributes)
    }
}

/// Encodes an expression that continues if register 1 equals `bytes`, or differs from them.
pub(crate) fn compare(is_equal: bool, bytes: &[u8]) -> Vec<u8> {
    expression("cmp", &[number(1, 1), number(2, u32::from(!is_equal)), value(3, bytes)])
}

/// Encodes an expression that loads `bytes` into a register.
pub(crate) fn load(register: u32, bytes: &[u8]) -> Vec<u8> {
    expression("immediate", &[number(1, register), value(2, bytes)])
}

pub(crate) fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, attributes)])
}

pub(crate) fn number(kind: u16, number: u32) -> Vec<u8> {
    encode_attribute(kind, &number.to_be_bytes())
}

/// Encodes the start or end of a transaction. Its resource ID selects the subsystem.
fn delimiter(kind: u16) -> Vec<u8> {
    let mut bytes = message(kind, REQUEST, 0, &[]);
    bytes.truncate(bytes.len() - ATTRIBUTES_OFFSET);
    bytes.extend(u32::from(SUBSYSTEM).to_be_bytes());
    bytes
}

pub(super) fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    encode_attribute(kind | NESTED, &attributes.concat())
}

fn value(kind: u16, bytes: &[u8]) -> Vec<u8> {
    nested(kind, &[encode_attribute(1, bytes)])
}

fn text(kind: u16, text: &str) -> Vec<u8> {
    encode_attribute(kind, &[text.as_bytes(), &[0]].concat())
}
