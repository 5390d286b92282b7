//! Verifies the password hashes of htpasswd files, without letting clients occupy the traffic
//! threads.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use shoal_model::Secret;
use tokio::sync::Semaphore;

use crate::limits::admission::RemoteHost;
use crate::limits::turns::Turns;
use crate::pki::sha256;

const PASSWORD_BYTES_MAX: usize = 256;
/// The number of correct passwords at which the cache starts again.
const CACHED_MAX: usize = 4_096;

pub(super) struct Passwords {
    /// The digests of the hashes and passwords that are known to match.
    correct: Mutex<BTreeSet<[u8; 32]>>,
    threads: Arc<Semaphore>,
    /// Gives each host one place in the queue for the threads.
    turns: Turns<RemoteHost>,
}

impl Passwords {
    pub(super) fn new(traffic_threads: usize) -> Self {
        let threads = Arc::new(Semaphore::new((traffic_threads / 4).max(1)));
        Self { correct: Mutex::default(), threads, turns: Turns::default() }
    }

    pub(super) async fn verify(&self, client: IpAddr, hash: &Secret, password: Vec<u8>) -> bool {
        let key = sha256(&[&hash.0[..], b"\0", &password].concat());
        let is_known = || self.correct.lock().contains(&key);
        if is_known() {
            return true;
        }
        if password.len() > PASSWORD_BYTES_MAX {
            return false;
        }

        let _turn = self.turns.take(RemoteHost::of(client)).await;
        // A browser sends many requests with one password at once.
        if is_known() {
            return true;
        }

        let thread = Arc::clone(&self.threads).acquire_owned().await;
        let hash = hash.clone();
        let check = move || {
            // The check continues if the request is cancelled, so it holds the permit itself.
            let _thread = thread;
            matches(&String::from_utf8_lossy(&hash.0), &password)
        };

        let is_correct = tokio::task::spawn_blocking(check).await.unwrap_or_default();
        if is_correct {
            self.remember(key);
        }
        is_correct
    }

    fn remember(&self, key: [u8; 32]) {
        let mut correct = self.correct.lock();
        if correct.len() >= CACHED_MAX {
            correct.clear();
        }
        correct.insert(key);
    }
}

fn matches(hash: &str, password: &[u8]) -> bool {
    // Digests are compared, so that the timing does not leak the hash.
    let is_equal = |a: &str, b: &str| sha256(a.as_bytes()) == sha256(b.as_bytes());

    if let Some((salt, sum)) = hash.strip_prefix("$apr1$").and_then(|rest| rest.split_once('$')) {
        is_equal(&apr1(password, salt.as_bytes()), sum)
    } else if let Some(sum) = hash.strip_prefix("{SHA}") {
        is_equal(&BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)), sum)
    } else {
        bcrypt::verify(password, hash).unwrap_or_default()
    }
}

/// Returns the checksum of Apache's variant of FreeBSD's MD5-based `crypt`.
fn apr1(password: &[u8], salt: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };

    let repeated = Vec::from_iter(md5(&[password, salt, password]).into_iter().cycle().take(password.len()));
    let bits = (0..usize::BITS - password.len().leading_zeros()).map(|bit| password.len() >> bit & 1);
    let bits = Vec::from_iter(bits.map(|bit| if bit == 1 { 0 } else { password[0] }));
    let mut sum = md5(&[password, b"$apr1$", salt, &repeated, &bits]);

    for round in 0..1_000 {
        let (first, last) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let round_salt = if round % 3 == 0 { &[] } else { salt };
        let round_password = if round % 7 == 0 { &[] } else { password };
        sum = md5(&[first, round_salt, round_password, last]);
    }

    let groups: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let encode = |group: &[usize]| {
        let bits = group.iter().fold(0, |bits, at| bits << 8 | usize::from(sum[*at]));
        (0..=group.len()).map(move |digit| char::from(ALPHABET[bits >> (6 * digit) & 63]))
    };
    groups.into_iter().flat_map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hashes_from_htpasswd_match_only_their_password() {
        let passwords = Passwords::new(1);
        for hash in [
            "$apr1$8FebyXOQ$QjZclKehWt9ejRhCaUzEH1",
            "$2y$05$R81Fiu.2YJEPgvL0fuaP3OXaT3hDbcasYQ7Lln7YVFfsMVmBINPd.",
            "{SHA}mN7MYuzjmaIu0w1JDvMzvn/ec4U=",
        ] {
            for (password, expected) in
                [("correct horse battery", true), ("correct", false), ("", false)].repeat(2)
            {
                let is_correct =
                    passwords.verify([192, 0, 2, 1].into(), &Secret(hash.into()), password.into()).await;
                assert_eq!(is_correct, expected, "{hash} {password}");
            }
        }
    }
}
