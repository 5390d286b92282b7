//! Answers the DNS queries of the internet for the entry name, without doing I/O.

use std::net::{IpAddr, SocketAddr};

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::{NS, SOA};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use shoal_state::ingress::{ENTRY_TTL, EntryName};

use super::message::{self, Question, Read, Sections, Transport, absolute, data};

/// Maximum size of a UDP response, so that the server is useless as an amplifier.
const UDP_BYTES_MAX: u16 = 512;
const ADDRESS_TTL: u32 = ENTRY_TTL.as_secs() as u32;
const NAME_SERVER_TTL: u32 = 300;
/// The refresh, retry and expiry times of the SOA record. Only secondary servers would use them.
const SOA_TIMES: [i32; 3] = [14_400, 3_600, 1_209_600];
/// The flag `RA` in the fourth byte of a message.
const RECURSION_AVAILABLE: u8 = 0x80;

/// One node's view of the entry name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryServer<'a> {
    pub(crate) entry: &'a EntryName,
    /// The node's own public addresses.
    pub(crate) addresses: &'a [IpAddr],
    /// If not, queries are refused, and resolvers ask another node.
    pub(crate) is_healthy: bool,
}

/// How a query has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arrival {
    Tcp,
    Udp,
    /// Over UDP, from a subnet that has exceeded its rate. The response only asks for TCP, so forged
    /// queries cannot lock out a resolver.
    Excessive,
}

impl EntryServer<'_> {
    /// Returns the response to a message, or `None` if it is no query.
    pub(crate) fn respond(&self, bytes: &[u8], from: SocketAddr, arrival: Arrival) -> Option<Vec<u8>> {
        let transport = if arrival == Arrival::Tcp { Transport::Tcp } else { Transport::Udp };

        let mut response = match message::read(bytes, from, transport) {
            Read::Malformed => return None,
            Read::Refused(response) => response,
            Read::Question(question) => self.answer(&question, arrival)?,
        };
        *response.get_mut(3)? &= !RECURSION_AVAILABLE;
        Some(response)
    }

    fn answer(&self, question: &Question, arrival: Arrival) -> Option<Vec<u8>> {
        let zone = absolute(&self.entry.name)?;
        let mut sections = Sections {
            code: ResponseCode::NoError,
            is_authoritative: true,
            is_truncated: arrival == Arrival::Excessive,
            answers: &[],
            authority: &[],
            additional: &[],
            udp_bytes_max: UDP_BYTES_MAX,
        };

        if !self.is_healthy || !zone.zone_of(question.name()) {
            (sections.code, sections.is_authoritative) = (ResponseCode::Refused, false);
            return Some(question.encode(&sections).0);
        }
        if sections.is_truncated {
            return Some(question.encode(&sections).0);
        }

        let soa = [self.soa(&zone)?];
        let mut answers = Vec::new();
        if *question.name() == zone {
            answers = self.records(question, &soa[0]);
        } else {
            sections.code = ResponseCode::NXDomain;
        }

        // A CA asks for CAA records, and issues nothing unless it gets a proper empty answer.
        let answers = Vec::from_iter(&answers);
        (sections.answers, sections.authority) = (&answers, if answers.is_empty() { &soa[..] } else { &[] });
        Some(question.encode(&sections).0)
    }

    fn records(&self, question: &Question, soa: &Record) -> Vec<Record> {
        // Resolvers detect forged responses by the case of their question's name.
        let record = |ttl, data| Record::from_rdata(question.name().clone(), ttl, data);

        match question.kind() {
            kind @ (RecordType::A | RecordType::AAAA) => {
                let own =
                    self.addresses.iter().filter(|address| address.is_ipv4() == (kind == RecordType::A));
                own.map(|address| record(ADDRESS_TTL, data(*address))).collect()
            }
            RecordType::NS => {
                let servers = self.entry.name_servers.iter().filter_map(|server| absolute(server));
                servers.map(|server| record(NAME_SERVER_TTL, RData::NS(NS(server)))).collect()
            }
            // RFC 8482 permits any one set of records as the answer to `ANY`.
            RecordType::SOA | RecordType::ANY => vec![record(soa.ttl, soa.data.clone())],
            _ => Vec::new(),
        }
    }

    /// The record's times also limit how long an empty answer is cached, such as that of a node without IPv6.
    fn soa(&self, zone: &Name) -> Option<Record> {
        let primary = absolute(self.entry.name_servers.first().unwrap_or(&self.entry.name))?;
        let contact = zone.base_name().prepend_label("hostmaster").ok()?;

        let [refresh, retry, expiry] = SOA_TIMES;
        let soa = SOA::new(primary, contact, 1, refresh, retry, expiry, ADDRESS_TTL);
        Some(Record::from_rdata(zone.clone(), ADDRESS_TTL, RData::SOA(soa)))
    }
}

/// Checks that arbitrary input causes no panic, and only small and well-formed responses.
#[cfg(any(fuzzing, test))]
pub(crate) fn fuzz(bytes: &[u8]) {
    let entry = EntryName { name: "entry.a.test".into(), name_servers: vec!["ns.a.test".into()] };
    let server = EntryServer { entry: &entry, addresses: &[[192, 0, 2, 1].into()], is_healthy: true };

    for arrival in [Arrival::Udp, Arrival::Excessive] {
        let Some(response) = server.respond(bytes, ([192, 0, 2, 9], 1).into(), arrival) else { continue };
        let limit = if arrival == Arrival::Udp { UDP_BYTES_MAX.into() } else { bytes.len() };

        assert!(response.len() <= limit, "the response should have at most {limit} bytes: {response:?}");
        assert_eq!(server.respond(&response, ([192, 0, 2, 9], 1).into(), arrival), None, "a loop");
    }
}

#[cfg(test)]
mod tests {
    use hickory_server::proto::op::{Message, Query};
    use proptest::prelude::*;

    use super::*;

    fn query(name: &str, kind: RecordType) -> Vec<u8> {
        let mut query = Message::query();
        query.add_query(Query::query(absolute(name).unwrap(), kind));
        query.to_vec().unwrap()
    }

    /// Returns the code, the answers and the number of authority records.
    fn ask(name: &str, kind: RecordType, is_healthy: bool) -> (ResponseCode, Vec<String>, usize) {
        let entry = EntryName { name: "entry.a.test".into(), name_servers: vec!["ns.a.test".into()] };
        let server = EntryServer { entry: &entry, addresses: &[[192, 0, 2, 1].into()], is_healthy };

        let response = server.respond(&query(name, kind), ([192, 0, 2, 9], 1).into(), Arrival::Udp).unwrap();
        let Message { metadata, answers, authorities, .. } = Message::from_vec(&response).unwrap();
        assert!(!metadata.recursion_available);
        assert_eq!(metadata.authoritative, metadata.response_code != ResponseCode::Refused);

        let text = |record: &Record| format!("{} {} {}", record.name.to_ascii(), record.ttl, record.data);
        (metadata.response_code, answers.iter().map(text).collect(), authorities.len())
    }

    #[test]
    fn healthy_node_answers_with_its_own_address_in_the_case_of_the_query() {
        let answer = |text: &str| (ResponseCode::NoError, vec![text.to_owned()], 0);

        assert_eq!(ask("eNtRy.A.test", RecordType::A, true), answer("eNtRy.A.test. 20 192.0.2.1"));
        assert_eq!(ask("entry.a.test", RecordType::NS, true), answer("entry.a.test. 300 ns.a.test."));
        assert_eq!(ask("entry.a.test", RecordType::ANY, true).1.len(), 1);
    }

    #[test]
    fn missing_records_get_an_empty_answer_with_the_soa_record() {
        for kind in [RecordType::AAAA, RecordType::CAA, RecordType::HTTPS] {
            assert_eq!(ask("entry.a.test", kind, true), (ResponseCode::NoError, Vec::new(), 1));
        }
        assert_eq!(ask("x.entry.a.test", RecordType::A, true), (ResponseCode::NXDomain, Vec::new(), 1));
    }

    #[test]
    fn other_names_and_unhealthy_nodes_are_refused() {
        for (name, is_healthy) in [("a.test", true), ("example.com", true), ("entry.a.test", false)] {
            assert_eq!(ask(name, RecordType::A, is_healthy), (ResponseCode::Refused, Vec::new(), 0));
        }
    }

    proptest! {
        #[test]
        fn damaged_query_gets_a_small_response_or_none(kind: u16, changes: Vec<(u8, u8)>) {
            let mut bytes = query("entry.a.test", RecordType::from(kind % 300));
            fuzz(&bytes);

            for (position, byte) in changes {
                let position = usize::from(position) % bytes.len();
                bytes[position] = byte;
                fuzz(&bytes);
            }
        }
    }
}
