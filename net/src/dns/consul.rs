//! Encodes the answers of the `.consul` zone.

use std::net::IpAddr;

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::{CNAME, SOA, SRV};
use hickory_server::proto::rr::{Name, RData, Record};
use shoal_agent::dns::ConsulAnswer;

use super::message::{Question, Sections, absolute, data};

/// Maximum size of a UDP response. HAProxy advertises this size, and does not retry over TCP.
pub(super) const UDP_BYTES_MAX: u16 = 8192;

/// An answer record with its additional records.
type Group = (Record, Vec<Record>);

/// Health changes must take effect at once, so clients may not cache records.
fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), 0, data)
}

fn address_records(name: &Name, addresses: Vec<IpAddr>) -> impl Iterator<Item = Record> {
    addresses.into_iter().map(|address| record(name, data(address)))
}

/// The names and intervals are Consul's. The zone cannot be transferred, so its serial is constant.
fn soa() -> Option<Record> {
    let data = SOA::new(absolute("ns.consul")?, absolute("hostmaster.consul")?, 1, 3600, 600, 86_400, 0);
    Some(record(&absolute("consul")?, RData::SOA(data)))
}

pub(super) fn response(question: &Question, answer: ConsulAnswer) -> Vec<u8> {
    let name = question.name();
    let alone = |record| (record, Vec::new());
    let mut code = ResponseCode::NoError;
    let mut groups: Vec<Group> = Vec::new();
    match answer {
        ConsulAnswer::NoDatacenter => return question.failure(ResponseCode::ServFail),
        ConsulAnswer::NoSuchName => code = ResponseCode::NXDomain,
        ConsulAnswer::Authority => groups.extend(soa().map(alone)),
        ConsulAnswer::Addresses(addresses) => groups.extend(address_records(name, addresses).map(alone)),
        ConsulAnswer::Alias(target, addresses) => {
            if let Some(target) = absolute(&target) {
                groups.push(alone(record(name, RData::CNAME(CNAME(target.clone())))));
                groups.extend(address_records(&target, addresses).map(alone));
            }
        }
        ConsulAnswer::Services(targets) => groups.extend(targets.into_iter().filter_map(|it| {
            let target = absolute(&it.name)?;
            let additional = address_records(&target, it.addresses).collect();
            Some((record(name, RData::SRV(SRV::new(1, it.weight, it.port, target))), additional))
        })),
    }
    encode_within_limit(question, code, &groups)
}

/// Encodes as many whole groups as fit, so that each SRV record has the address of its target.
fn encode_within_limit(question: &Question, code: ResponseCode, groups: &[Group]) -> Vec<u8> {
    let authority: Vec<Record> = groups.is_empty().then(soa).flatten().into_iter().collect();
    let encode = |count: usize| {
        let answers: Vec<&Record> = groups[..count].iter().map(|(answer, _)| answer).collect();
        let mut additional: Vec<&Record> = groups[..count].iter().flat_map(|(_, more)| more).collect();
        additional.dedup();
        question.encode(&Sections {
            code,
            is_authoritative: true,
            is_truncated: count < groups.len(),
            answers: &answers,
            authority: &authority,
            additional: &additional,
            udp_bytes_max: UDP_BYTES_MAX,
        })
    };
    let (bytes, is_whole) = encode(groups.len());
    if is_whole {
        return bytes;
    }
    let counts: Vec<usize> = (1..groups.len()).collect();
    encode(counts.partition_point(|count| encode(*count).1)).0
}
