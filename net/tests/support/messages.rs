//! Builds raw chitchat gossip messages, as an attacker with a worker certificate could.

/// Encodes a length-prefixed string.
fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_le_bytes(), text.as_bytes()].concat()
}

/// Encodes the ID of a node incarnation at 127.0.0.1 and `port`.
pub fn id(node: &str, incarnation: u64, port: u16) -> Vec<u8> {
    [&*text(node), &incarnation.to_le_bytes(), &[4, 127, 0, 0, 1], &port.to_le_bytes()].concat()
}

/// Encodes one digest entry.
pub fn entry(id: &[u8], heartbeat: u64, max_version: u64) -> Vec<u8> {
    [id, &heartbeat.to_le_bytes(), &0u64.to_le_bytes(), &max_version.to_le_bytes()].concat()
}

fn digest(entries: &[Vec<u8>]) -> Vec<u8> {
    [&(entries.len() as u16).to_le_bytes()[..], &entries.concat()].concat()
}

fn message(kind: u8, body: &[Vec<u8>]) -> Vec<u8> {
    [&45_139u16.to_le_bytes(), &[0, kind][..], &body.concat()].concat()
}

/// Encodes a SYN, the first message of an exchange, which carries a digest.
pub fn syn(cluster: &str, entries: &[Vec<u8>]) -> Vec<u8> {
    message(0, &[digest(entries), text(cluster)])
}

/// Encodes a SYN-ACK, the second message, which carries a digest and a delta.
pub fn syn_ack(entries: &[Vec<u8>], delta: &[u8]) -> Vec<u8> {
    message(1, &[digest(entries), delta.to_vec()])
}

/// Encodes an ACK, the third message, which carries a delta.
pub fn ack(delta: &[u8]) -> Vec<u8> {
    message(2, &[delta.to_vec()])
}

/// Encodes the response sent to a node of another cluster.
pub fn bad_cluster() -> Vec<u8> {
    message(3, &[])
}

/// Encodes a delta of `operations` in uncompressed blocks.
pub fn delta(operations: &[Vec<u8>]) -> Vec<u8> {
    let operations = operations.concat();
    let mut delta = Vec::new();
    for block in operations.chunks(usize::from(u16::MAX)) {
        delta.push(2);
        delta.extend((block.len() as u16).to_le_bytes());
        delta.extend(block);
    }
    delta.push(0);
    delta
}

/// Encodes the operation that starts an incarnation's section of a delta.
pub fn node(id: &[u8], last_gc_version: u64, from_version: u64) -> Vec<u8> {
    [&[0], id, &last_gc_version.to_le_bytes(), &from_version.to_le_bytes()].concat()
}

/// Encodes a key-value operation. `status` is 0 unless the key is deleted.
pub fn key(key: &str, value: &str, version: u64, status: u8) -> Vec<u8> {
    [&[1][..], &text(key), &text(value), &version.to_le_bytes(), &[status]].concat()
}

/// Encodes the operation that sets the incarnation's maximum version.
pub fn max_version(version: u64) -> Vec<u8> {
    [&[2][..], &version.to_le_bytes()].concat()
}
