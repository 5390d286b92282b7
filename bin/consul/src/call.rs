//! A parsed request, and the steps that all handlers share.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode};
use serde::Serialize;
use shoal_actors::discovery::ClientKey;
use shoal_model::Secret;
use shoal_state::auth::Credential;
use shoal_state::discovery::{
    Blocking, Body, Consistency, Mutation, Operation, Query, Request, RequestError, Response, Source,
};

use crate::ConsulApi;
use crate::error::Error;
use crate::filter::{Filter, Selectors};
use crate::params::Params;
use crate::reply::{JSON, Reply, reply, with_index};

pub(crate) type Outcome = Result<Reply, Error>;

const TOKEN_BYTES_MAX: usize = 256;
/// Smaller responses fit into the buffer of a socket.
const LARGE_RESPONSE_BYTES: usize = 64 << 10;

/// The kind of listener that accepted a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Client {
    /// The Docker API, which has authenticated the client.
    Administrator,
    /// Likewise, for a user who is limited to the grants of the token with this digest.
    User([u8; 32]),
    /// One of the Consul API's own listeners.
    At(Source),
}

impl Client {
    /// Returns the credential of a request. As in Consul, `?token=` takes precedence over headers.
    pub(crate) fn identify(
        self,
        params: &Params,
        headers: &HeaderMap,
    ) -> Result<(Credential, Source), Error> {
        let source = match self {
            Self::Administrator => return Ok((Credential::Administrator, Source::Host)),
            // A user is not a process on this host, so it must not get the host's addresses. A
            // remote loopback address stands for a client without any.
            Self::User(token) => {
                return Ok((Credential::User(token), Source::Remote(Ipv4Addr::LOCALHOST.into())));
            }
            Self::At(source) => source,
        };
        let header =
            || headers.get("x-consul-token").map(HeaderValue::as_bytes).filter(|token| !token.is_empty());
        let bearer = || {
            let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().as_bytes())
        };
        let credential = match params.text("token").map(str::as_bytes).or_else(header).or_else(bearer) {
            None => Credential::Anonymous,
            Some(token) if token.len() <= TOKEN_BYTES_MAX => Credential::Token(Secret(token.to_vec())),
            Some(_) => return Err(RequestError::from(shoal_state::auth::Denied::InvalidToken).into()),
        };
        Ok((credential, source))
    }
}

pub(crate) struct Call<'a> {
    pub(crate) api: &'a ConsulApi,
    pub(crate) method: Method,
    /// The decoded path.
    pub(crate) path: &'a str,
    /// The part of the path after the route, such as a key. It can contain slashes.
    pub(crate) name: &'a str,
    pub(crate) params: Params,
    pub(crate) credential: Credential,
    pub(crate) source: Source,
    /// `None` for the local datacenter.
    pub(crate) datacenter: Option<String>,
    pub(crate) body: Bytes,
}

impl Call<'_> {
    /// Returns the name from the path, or an error that names the missing `subject`.
    pub(crate) fn require_name(&self, subject: &str) -> Result<String, Error> {
        if self.name.is_empty() {
            Err(Error::invalid(format!("Missing {subject}")))
        } else {
            Ok(self.name.to_owned())
        }
    }

    pub(crate) fn filter(&self, selectors: Selectors) -> Result<Filter, Error> {
        Filter::parse(self.params.first("filter").unwrap_or_default(), selectors).map_err(|problem| {
            Error::failed(format!("Failed to create boolean expression evaluator: invalid filter: {problem}"))
        })
    }

    async fn send(&self, operation: Operation) -> Result<Response, RequestError> {
        let (credential, datacenter) = (self.credential.clone(), self.datacenter.clone());
        self.api.discovery.request(Request { credential, source: self.source, datacenter, operation }).await
    }

    pub(crate) async fn write(&self, mutation: Mutation) -> Result<Response, RequestError> {
        self.send(Operation::Write(mutation)).await
    }

    pub(crate) async fn read_with(
        &self,
        query: Query,
        consistency: Consistency,
        blocking: Option<Blocking>,
    ) -> Result<Response, RequestError> {
        if blocking.is_some() {
            // A blocking query may return early, so a stopping daemon responds with the current state.
            tokio::select! {
                biased;
                () = self.api.stopped() => {}
                result = self.send(Operation::Read { query: query.clone(), consistency, blocking }) => return result,
            }
        }
        self.send(Operation::Read { query, consistency, blocking: None }).await
    }

    /// Reads the state of any manager, so it works without quorum.
    pub(crate) async fn read_stale(&self, query: Query) -> Result<Response, RequestError> {
        self.read_with(query, Consistency::Stale, None).await
    }

    /// Reads with the consistency and blocking that the parameters specify.
    pub(crate) async fn read(&self, query: Query) -> Result<Response, Error> {
        let (consistency, blocking) = (self.params.consistency()?, self.params.blocking()?);
        let Some(age_max) = self.params.max_stale()? else {
            return Ok(self.read_with(query, consistency, blocking).await?);
        };
        let response = self.read_with(query.clone(), consistency, blocking).await?;
        if response.last_contact <= age_max {
            return Ok(response);
        }
        Ok(self.read_with(query, Consistency::Linearizable, None).await?)
    }

    /// Reads, and responds with the JSON that `encode` creates from the result and its datacenter.
    pub(crate) async fn view(
        &self,
        query: Query,
        encode: impl FnOnce(&Body, &str) -> Result<Bytes, Error>,
    ) -> Outcome {
        self.respond(&self.read(query).await?, encode)
    }

    /// Responds with the index headers of `response` and the JSON that `encode` creates.
    pub(crate) fn respond(
        &self,
        response: &Response,
        encode: impl FnOnce(&Body, &str) -> Result<Bytes, Error>,
    ) -> Outcome {
        let encode = || encode(&response.body, &response.datacenter);
        let encoded = if self.params.has("index") {
            self.api.cache.encode(&response.body, self.params.view(self.path), encode)?
        } else {
            encode()?
        };
        Ok(with_index(reply(StatusCode::OK, JSON, encoded), response))
    }

    pub(crate) fn encode(&self, value: &impl Serialize) -> Result<Bytes, Error> {
        let encoded = if self.params.has("pretty") {
            serde_json::to_string_pretty(value).map(|text| text + "\n")
        } else {
            serde_json::to_string(value)
        };
        let encoded =
            encoded.map_err(|error| Error::failed(format!("failed to encode the response: {error}")))?;
        self.hold(encoded.into_bytes())
    }

    /// Counts a large response against the client's budget until it has been sent.
    pub(crate) fn hold(&self, bytes: Vec<u8>) -> Result<Bytes, Error> {
        if bytes.len() < LARGE_RESPONSE_BYTES {
            return Ok(bytes.into());
        }
        // A write has taken effect by now, which only status 500 allows.
        let is_read = self.method == Method::GET;
        let status = if is_read { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::INTERNAL_SERVER_ERROR };
        let held = self.api.budgets.unread.hold(ClientKey::of(&self.credential, self.source), bytes.into());
        held.ok_or_else(|| {
            Error::new(status, "failed to send the result: too many large responses are unread")
        })
    }

    /// Returns the elements whose `subject` matches the filter.
    fn select<T, S: Serialize>(
        &self,
        filter: &Filter,
        elements: impl Iterator<Item = T>,
        subject: fn(&T) -> &S,
    ) -> Result<Vec<T>, Error> {
        if filter.is_empty() {
            return Ok(elements.collect());
        }
        let client = ClientKey::of(&self.credential, self.source);
        self.api.budgets.filter(client, elements, |element| filter.matches(subject(element)))
    }

    /// Encodes the list of the elements that match the filter.
    pub(crate) fn encode_matching<T: Serialize>(
        &self,
        filter: &Filter,
        elements: impl Iterator<Item = T>,
    ) -> Result<Bytes, Error> {
        self.encode(&self.select::<T, T>(filter, elements, |element| element)?)
    }

    /// Returns the entries whose values match the filter.
    pub(crate) fn matching_map<K: Ord, T: Serialize>(
        &self,
        filter: &Filter,
        entries: impl Iterator<Item = (K, T)>,
    ) -> Result<BTreeMap<K, T>, Error> {
        Ok(self.select::<(K, T), T>(filter, entries, |entry| &entry.1)?.into_iter().collect())
    }

    pub(crate) fn json(&self, status: StatusCode, value: &impl Serialize) -> Outcome {
        Ok(reply(status, JSON, self.encode(value)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_does_not_get_the_addresses_of_the_host() {
        let (_, source) =
            Client::User([0; 32]).identify(&Params::parse("").unwrap(), &HeaderMap::new()).unwrap();
        assert!(matches!(source, Source::Remote(address) if address.is_loopback()), "{source:?}");
    }
}
