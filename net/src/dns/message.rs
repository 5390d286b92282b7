//! Parses DNS queries and encodes responses, without doing I/O.

use std::net::{IpAddr, SocketAddr};

use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{Edns, Metadata, ResponseCode};
use hickory_server::proto::rr::rdata::{PTR, SRV};
use hickory_server::proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_server::proto::serialize::binary::BinEncoder;
use hickory_server::server::Request;
use hickory_server::zone_handler::MessageResponseBuilder;
use shoal_agent::dns::{Answer, ConsulQuery, ConsulZone, NameTable, QueryKind, Scope};
use shoal_model::NetworkId;

/// Size of a DNS message header.
pub(super) const HEAD_BYTES: usize = 12;
/// Maximum size of a UDP response, regardless of what the client advertises. Larger responses may
/// be fragmented and lost.
const UDP_BYTES_MAX: u16 = 1232;
/// Maximum number of resource records in a query.
const RECORDS_MAX: u16 = 8;
/// TTL of returned records, in seconds.
const TTL: u32 = 1;

/// The transport of a query, which limits the size of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// The result of parsing a DNS message.
pub(super) enum Read {
    /// Not a valid query. The message should be dropped.
    Malformed,
    /// An unsupported request, with the error response to send.
    Refused(Vec<u8>),
    Question(Box<Question>),
}

pub(super) struct Question {
    request: Request,
    transport: Transport,
    name: Name,
    kind: RecordType,
}

/// The result of resolving a query locally.
pub(super) enum Reply {
    Known(Vec<u8>),
    /// The query must be forwarded to an upstream server.
    Forward,
}

/// The contents of a response.
pub(super) struct Sections<'a> {
    pub(super) code: ResponseCode,
    pub(super) is_authoritative: bool,
    /// Whether the caller has left out records.
    pub(super) is_truncated: bool,
    pub(super) answers: &'a [&'a Record],
    pub(super) authority: &'a [Record],
    pub(super) additional: &'a [&'a Record],
    /// Maximum size over UDP, regardless of what the client advertises.
    pub(super) udp_bytes_max: u16,
}

/// Parses and validates a DNS message.
pub(super) fn read(bytes: &[u8], from: SocketAddr, transport: Transport) -> Read {
    let Some((head, _)) = bytes.split_first_chunk::<HEAD_BYTES>() else { return Read::Malformed };
    let [id0, id1, flags, _, counts @ ..] = head;
    let [questions, answers, authorities, more] =
        [0, 2, 4, 6].map(|at| u16::from_be_bytes([counts[at], counts[at + 1]]));
    let is_response = flags & 0x80 != 0;
    if is_response {
        return Read::Malformed;
    }
    if flags & 0x78 != 0 {
        // Other opcodes have a different format, so respond with only a header that echoes the
        // opcode.
        let [flags, code] = [0x80 | flags & 0x79, ResponseCode::NotImp.low()];
        return Read::Refused(vec![*id0, *id1, flags, code, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
    let records = answers.saturating_add(authorities).saturating_add(more);
    if questions != 1 || records > RECORDS_MAX {
        return Read::Malformed;
    }
    let protocol = if transport == Transport::Udp { Protocol::Udp } else { Protocol::Tcp };
    let Ok(request) = Request::from_bytes(bytes.to_vec(), from, protocol) else { return Read::Malformed };
    let Some(query) = request.queries.queries().first() else { return Read::Malformed };
    let (name, kind, class) = (query.original().name().clone(), query.query_type(), query.query_class());
    if is_compressed(&name, request.queries.as_bytes()) {
        return Read::Malformed;
    }

    let question = Question { request, transport, name, kind };
    if question.request.version() > 0 {
        return Read::Refused(question.failure(ResponseCode::BADVERS));
    }
    let is_transfer = matches!(kind, RecordType::AXFR | RecordType::IXFR);
    if is_transfer || !matches!(class, DNSClass::IN | DNSClass::ANY) {
        return Read::Refused(question.failure(ResponseCode::NotImp));
    }
    Read::Question(Box::new(question))
}

/// Returns whether the encoded `question` has a compression pointer in its name. That can only point
/// into the header, so the name would change when a response repeats the question.
fn is_compressed(name: &Name, question: &[u8]) -> bool {
    const ROOT_TYPE_AND_CLASS_BYTES: usize = 5;

    let label_bytes: usize = name.iter().map(|label| 1 + label.len()).sum();
    question.len() != label_bytes + ROOT_TYPE_AND_CLASS_BYTES
}

impl Question {
    pub(super) fn bytes(&self) -> &[u8] {
        self.request.as_slice()
    }

    pub(super) fn name(&self) -> &Name {
        &self.name
    }

    pub(super) fn kind(&self) -> RecordType {
        self.kind
    }

    pub(super) fn transport(&self) -> Transport {
        self.transport
    }

    /// Returns whether the name has the usual form of a service's name or of its tasks' name.
    pub(super) fn may_be_cluster_name(&self) -> bool {
        self.name.iter().skip_while(|label| label.eq_ignore_ascii_case(b"tasks")).count() == 1
    }

    /// Returns the maximum UDP response size that the client accepts.
    pub(super) fn response_bytes_max(&self) -> usize {
        self.request.max_payload().into()
    }

    /// Resolves the query. `client` has the addresses of the container that sent it, if any, whose
    /// links and own names take precedence.
    pub(super) fn answer(
        &self,
        table: &NameTable,
        consul: &ConsulZone,
        scope: &Scope,
        client: &[(NetworkId, IpAddr)],
        turn: u64,
    ) -> Reply {
        let kind = match self.kind {
            RecordType::A => QueryKind::A,
            RecordType::AAAA => QueryKind::Aaaa,
            RecordType::SRV => QueryKind::Srv,
            RecordType::PTR => QueryKind::Ptr,
            RecordType::SOA => QueryKind::Soa,
            RecordType::ANY => QueryKind::Any,
            _ => QueryKind::Other,
        };
        let (mut answers, mut more) = (Vec::new(), Vec::new());
        let mut code = ResponseCode::NoError;
        let name = self.name.to_ascii();
        // The catalog's names come first, so that a container cannot take them with an alias.
        if let Some(answer) = consul.answer(&name, ConsulQuery { kind, scope, names: table, turn }) {
            return Reply::Known(super::consul::response(self, answer));
        }
        let gateway = consul.gateway(scope, &name, kind);
        match gateway.unwrap_or_else(|| table.answer_client(client, scope, &name, kind, turn)) {
            Answer::NotClusterName => return Reply::Forward,
            Answer::NoSuchName => code = ResponseCode::NXDomain,
            Answer::Empty => {}
            Answer::Addresses(addresses) => {
                answers.extend(addresses.into_iter().map(|address| record(&self.name, data(address))));
            }
            Answer::SrvTargets(srv_targets) => {
                for srv_target in srv_targets {
                    let Some(target) = absolute(&srv_target.target) else { continue };
                    let addresses = srv_target.addresses.into_iter();
                    more.extend(addresses.map(|address| record(&target, data(address))));
                    answers.push(record(&self.name, RData::SRV(SRV::new(0, 0, srv_target.port, target))));
                }
            }
            Answer::Names(names) => {
                let names = names.iter().filter_map(|name| absolute(name));
                answers.extend(names.map(|name| record(&self.name, RData::PTR(PTR(name)))));
            }
        }
        Reply::Known(self.reply(code, true, &answers, &more))
    }

    /// Encodes an error response with the given code.
    pub(super) fn failure(&self, code: ResponseCode) -> Vec<u8> {
        self.reply(code, false, &[], &[])
    }

    fn reply(
        &self,
        code: ResponseCode,
        is_authoritative: bool,
        answers: &[Record],
        more: &[Record],
    ) -> Vec<u8> {
        let sections = Sections {
            code,
            is_authoritative,
            is_truncated: false,
            answers: &answers.iter().collect::<Vec<_>>(),
            authority: &[],
            additional: &more.iter().collect::<Vec<_>>(),
            udp_bytes_max: UDP_BYTES_MAX,
        };
        self.encode(&sections).0
    }

    /// Encodes a response. Also returns whether all of its records fit.
    pub(super) fn encode(&self, sections: &Sections<'_>) -> (Vec<u8>, bool) {
        let mut metadata = Metadata::response_from_request(&self.request.metadata);
        metadata.response_code = sections.code;
        metadata.authoritative = sections.is_authoritative;
        metadata.truncation = sections.is_truncated;
        metadata.recursion_available = true;
        let mut edns = Edns::new();
        edns.set_max_payload(sections.udp_bytes_max);
        let mut builder = MessageResponseBuilder::from_message_request(&self.request);
        if self.request.edns.is_some() {
            builder.edns(&edns);
        }
        let (answers, additional) = (sections.answers.iter().copied(), sections.additional.iter().copied());
        let response = builder.build(metadata, answers, sections.authority, std::iter::empty(), additional);
        let mut bytes = Vec::with_capacity(512);
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(match self.transport {
            Transport::Udp => self.request.max_payload().min(sections.udp_bytes_max),
            Transport::Tcp => u16::MAX,
        });
        if let Err(error) = response.destructive_emit(&mut encoder) {
            tracing::debug!(name = %self.name, %error, "failed to encode DNS response");
            return (self.bare(ResponseCode::ServFail), false);
        }
        let count = |at: usize| usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
        let additional = sections.additional.len() + usize::from(self.request.edns.is_some());
        let is_whole = (count(6), count(10)) == (sections.answers.len(), additional);
        (bytes, is_whole)
    }

    /// Encodes a response that consists of only a header.
    fn bare(&self, code: ResponseCode) -> Vec<u8> {
        let mut head = vec![0; HEAD_BYTES];
        head[..2].copy_from_slice(&self.request.metadata.id.to_be_bytes());
        head[2] = 0x80;
        head[3] = code.low();
        head
    }

    /// Returns whether `bytes` is a response to this query.
    pub(super) fn is_answered_by(&self, bytes: &[u8]) -> bool {
        let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() else { return false };
        let is_response = head[..2] == self.request.metadata.id.to_be_bytes() && head[2] & 0x80 != 0;
        let asked = self.request.queries.as_bytes();
        // Servers may change the case of names, and error responses may omit the question section.
        let repeats = rest.get(..asked.len()).is_some_and(|repeated| repeated.eq_ignore_ascii_case(asked));
        let omits_question = head[4..6] == [0, 0] && head[3] & 0x0f != 0;
        is_response && (omits_question || head[4..6] == [0, 1] && repeats)
    }
}

fn has_code(answer: &[u8], codes: &[ResponseCode]) -> bool {
    answer.get(3).is_some_and(|byte| codes.iter().any(|code| byte & 0x0f == code.low()))
}

/// Returns whether `answer` is an error for which the next upstream server should be tried.
pub(super) fn should_try_next_server(answer: &[u8]) -> bool {
    has_code(answer, &[ResponseCode::ServFail, ResponseCode::Refused, ResponseCode::NotImp])
}

pub(super) fn is_missing_name(answer: &[u8]) -> bool {
    has_code(answer, &[ResponseCode::NXDomain])
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL, data)
}

pub(super) fn data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    }
}

pub(super) fn absolute(name: &str) -> Option<Name> {
    let mut name = Name::from_ascii(name).ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// Checks that arbitrary input causes no panic, and that every response is well-formed and matches
/// its query.
#[cfg(any(fuzzing, test))]
pub(crate) fn fuzz(bytes: &[u8], table: &NameTable) {
    let from = SocketAddr::from(([10, 0, 0, 2], 1));
    for transport in [Transport::Udp, Transport::Tcp] {
        let Read::Question(question) = read(bytes, from, transport) else { continue };
        assert!(!question.is_answered_by(bytes), "a query should not be accepted as its own response");
        let replies = [
            question.answer(table, &ConsulZone::default(), &Scope::All, &[], 1),
            Reply::Known(question.failure(ResponseCode::ServFail)),
        ];
        for reply in replies {
            let Reply::Known(reply) = reply else { continue };
            assert!(question.is_answered_by(&reply), "the response should match the query");
            let most = if transport == Transport::Udp { UDP_BYTES_MAX } else { u16::MAX };
            assert!(
                reply.len() <= usize::from(most),
                "the response should fit the size limit, but has {} bytes",
                reply.len()
            );
            hickory_server::proto::op::Message::from_vec(&reply)
                .expect("the response should be a valid DNS message");
        }
    }
}
