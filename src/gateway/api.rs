//! The lock operations. The doc comments of their types are the text of the OpenAPI document.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ticketing_client::limits::{LEASE_MAX, WAIT_MAX};
use ticketing_client::{
    AcquireOptions, Client, InvalidArgument, MaxHolders, QueuePosition, Released, Ticket, TicketSet,
};
use ticketing_protocol::limits::SET_KEYS_MAX;
use ticketing_protocol::validate_key;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::{OpenApi, ToSchema};

use super::problem::{Code, Problem};

/// Give either `key` or `keys`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"key": "seat/A-12", "lease_s": 5, "wait_s": 60})))]
pub(super) struct AcquireRequest {
    key: Option<Key>,
    /// Distinct keys, in any order, which are granted together under one token.
    #[schema(min_items = 1, max_items = 16)]
    keys: Option<Vec<KeyEntry>>,
    /// Seconds from the grant until the lock expires, rounded up. A lease cannot be renewed.
    #[schema(minimum = 1, maximum = 250)]
    lease_s: f64,
    /// Seconds to wait in the queue. With the default of 0, a held key gives `busy`.
    #[schema(minimum = 0, maximum = 255)]
    wait_s: Option<f64>,
    /// Share each key that is given as a string. Locks are exclusive by default.
    shared: Option<bool>,
    /// Be one of at most this many holders of each key that is given as a string.
    #[schema(minimum = 1, maximum = 65535)]
    #[serde(default, deserialize_with = "integer")]
    permits: Option<u32>,
    /// Let a holder end the wait with `dismissed`.
    dismissible: Option<bool>,
    /// Fail with `lease_too_short` if less of the lease is left when the grant reaches the gateway.
    /// It must not exceed the lease.
    #[schema(maximum = 250000)]
    #[serde(default, deserialize_with = "integer")]
    min_work_ms: Option<u32>,
}

/// Give the same `key` or `keys` as in the acquire.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"key": "seat/A-12", "token": "1883323119960065"})))]
pub(super) struct ReleaseRequest {
    key: Option<Key>,
    #[schema(min_items = 1, max_items = 16)]
    keys: Option<Vec<KeyEntry>>,
    token: Token,
    #[serde(default, deserialize_with = "object")]
    dismiss: Option<Dismissal>,
}

/// 1 to 128 bytes without a space, line feed or carriage return.
#[derive(Deserialize, ToSchema)]
#[schema(pattern = r"^[^ \n\r]{1,128}$")]
struct Key(String);

#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
#[serde(expecting = "expected a string, or an object with `key` and either `shared` or `permits`")]
enum KeyEntry {
    Plain(Key),
    #[serde(deserialize_with = "object")]
    WithMode(KeyWithMode),
}

/// A key with its own mode, which is exclusive unless `shared` or `permits` is set.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct KeyWithMode {
    key: Key,
    shared: Option<bool>,
    #[schema(minimum = 1, maximum = 65535)]
    #[serde(default, deserialize_with = "integer")]
    permits: Option<u32>,
}

/// The grant's fencing token.
#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
#[serde(expecting = "expected the grant's token, as a string of digits or an integer")]
enum Token {
    Text(String),
    #[schema(value_type = u64)]
    Number(serde_json::Number),
}

/// Ends the wait of dismissible acquires, for keys that the token holds exclusively.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Dismissal {
    /// 1 to 64 bytes without control characters, such as "sold out".
    #[schema(pattern = r"^[^\x00-\x1f\x7f-\x9f]{1,64}$")]
    reason: String,
    /// The released keys whose waiters are dismissed. Required if several keys are released.
    #[schema(min_items = 1)]
    keys: Option<Vec<Key>>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Grant {
    /// The fencing token: an unsigned 64-bit integer, as a string because JSON parsers round numbers.
    #[schema(pattern = "^[1-9][0-9]*$")]
    token: String,
    /// The cluster that issued the token. Tokens are comparable only within one domain.
    domain: String,
    /// The lease lasts at least this long, counted from when the caller sent the request. It
    /// includes the wait, so it can exceed the lease.
    valid_for_ms: u64,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Release {
    /// False if the token did not hold the key, for example because its lease had ended.
    pub(super) released: bool,
    /// True if `released` is false after a retry, so an earlier attempt may have released the lock.
    pub(super) retried: bool,
}

/// A lock that is released on drop, until its caller may have seen the token.
pub(super) enum Held {
    Key(Ticket),
    Set(TicketSet),
}

/// Acquire a key or a key set
///
/// Blocks until the outcome is known. Closing the connection cancels the acquire.
#[utoipa::path(post, path = "/v1/acquire", tag = "locks", request_body = AcquireRequest, responses(
    (status = 200, description = "The lock is held", body = Grant),
    (status = 422, body = Problem, content_type = "application/problem+json",
        description = "`invalid` by a rule that JSON Schema cannot state: a key exceeds 128 bytes of UTF-8, \
            two entries name the same key, or `min_work_ms` exceeds the lease"),
    (status = "4XX", body = Problem, content_type = "application/problem+json",
        description = "423: `busy`, `timed_out`, `lease_too_short`. 410: `dismissed`. \
            424: `unavailable`, `indeterminate`, `misconfigured`. 401: `unauthorized`. \
            403: `forbidden`. Others: `invalid`"),
))]
pub(super) async fn acquire(
    client: &Client,
    request: AcquireRequest,
    from: SocketAddr,
) -> Result<(Grant, Held), Problem> {
    // The caller sent the request before now, so it underestimates the end of the lease.
    let received_at = Instant::now();
    let mut options = request.options()?;
    let keys = keys(
        request.key,
        request.keys,
        mode(request.shared, request.permits)?,
    )?;
    let on_queued = |it: QueuePosition| tracing::debug!(%from, ahead = it.ahead, "queued");
    let (token, domain, held) = if let [(key, mode)] = &keys[..] {
        options = mode
            .limit()
            .map_or(options.shared(), |count| options.permits(count.into()));
        let ticket = client
            .acquire_with_position(key, options, on_queued)
            .await?;
        (ticket.token(), ticket.domain(), Held::Key(ticket))
    } else {
        let ticket = client
            .acquire_mixed_with_position(&keys, options, on_queued)
            .await?;
        (ticket.token(), ticket.domain(), Held::Set(ticket))
    };
    let grant = Grant {
        token: token.to_string(),
        domain: domain.to_string(),
        valid_for_ms: held
            .valid_until()
            .saturating_duration_since(received_at)
            .as_millis() as u64,
    };
    Ok((grant, held))
}

/// Release a lock
///
/// Works at any gateway of the cluster, and is safe to repeat. Takes at most 5 s.
#[utoipa::path(post, path = "/v1/release", tag = "locks", request_body = ReleaseRequest, responses(
    (status = 200, description = "The token no longer holds the lock", body = Release),
    (status = 422, body = Problem, content_type = "application/problem+json",
        description = "`invalid` by a rule that JSON Schema cannot state: a key or the reason exceeds its \
            bytes of UTF-8, two entries name the same key, the token is no exact 64-bit integer, or the \
            keys or the dismissed keys do not match the grant"),
    (status = "4XX", body = Problem, content_type = "application/problem+json",
        description = "424: `indeterminate`, `misconfigured`. 401: `unauthorized`. 403: `forbidden`. Others: `invalid`"),
))]
pub(super) async fn release(client: &Client, request: ReleaseRequest) -> Result<Release, Problem> {
    let keys = keys(request.key, request.keys, MaxHolders::EXCLUSIVE)?;
    let keys = Vec::from_iter(keys.into_iter().map(|(key, _)| key));
    let token = request.token.parse()?;
    let outcome = match (&keys[..], request.dismiss) {
        ([key], None) => client.release(key, token).await,
        (_, None) => client.release_set(&keys, token).await,
        (_, Some(dismissal)) => {
            let dismissed = match dismissal.keys {
                Some(named) => named.into_iter().map(|key| key.0).collect(),
                None if keys.len() == 1 => keys.clone(),
                None => {
                    return Err(Code::Invalid.because(
                        "dismiss.keys is missing; name the keys whose waiters to dismiss",
                    ));
                }
            };
            client
                .release_and_dismiss(&keys, token, &dismissed, &dismissal.reason)
                .await
        }
    }?;
    Ok(Release {
        released: outcome == Released::Released,
        retried: outcome == Released::NotCurrentAfterRetry,
    })
}

pub(super) fn openapi() -> String {
    #[derive(OpenApi)]
    #[openapi(info(title = "Ticketing gateway"), paths(acquire, release), security((), ("bearer" = [])))]
    struct Document;

    let mut document = Document::openapi();
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    document
        .components
        .get_or_insert_default()
        .add_security_scheme("bearer", bearer);
    let mut document = json!(document);
    add_rules(&mut document["components"]["schemas"]);
    format!("{document:#}")
}

/// Adds the rules that utoipa's attributes cannot state. A null field counts as absent.
fn add_rules(schemas: &mut serde_json::Value) {
    for request in ["AcquireRequest", "ReleaseRequest"] {
        schemas[request]["properties"]["keys"]["uniqueItems"] = json!(true);
        schemas[request]["oneOf"] = json!([
            {"required": ["key"], "properties": {"key": {"type": "string"}, "keys": {"type": "null"}}},
            {"required": ["keys"], "properties": {"keys": {"type": "array"}, "key": {"type": "null"}}},
        ]);
    }
    for with_mode in ["AcquireRequest", "KeyWithMode"] {
        schemas[with_mode]["not"] = json!({
            "required": ["shared", "permits"],
            "properties": {"shared": {"const": true}, "permits": {"type": "integer"}},
        });
    }
    schemas["ReleaseRequest"]["not"] = json!({
        "required": ["keys", "dismiss"],
        "properties": {
            "keys": {"type": "array", "minItems": 2},
            "dismiss": {"type": "object", "properties": {"keys": {"type": "null"}}},
        },
    });
    schemas["Token"]["oneOf"] = json!([
        {"type": "string", "pattern": "^[1-9][0-9]{0,19}$"},
        {"type": "integer", "minimum": 1, "maximum": u64::MAX},
    ]);
}

/// Parses a request body. The error names the field.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(Code::Invalid.because("the body must be a JSON object; see /openapi.json"));
    }
    let mut json = serde_json::Deserializer::from_slice(body);
    let request = serde_path_to_error::deserialize(&mut json)
        .map_err(|error| Code::Invalid.because(error))?;
    json.end().map_err(|error| Code::Invalid.because(error))?;
    Ok(request)
}

/// Rejects an array, from which serde would fill a struct by position.
fn object<'de, D: serde::Deserializer<'de>, T: DeserializeOwned>(json: D) -> Result<T, D::Error> {
    let object = Option::<serde_json::Map<_, _>>::deserialize(json)?;
    serde_json::from_value(object.into()).map_err(serde::de::Error::custom)
}

/// Accepts `5.0` too, which is an integer in JSON Schema.
fn integer<'de, D: serde::Deserializer<'de>>(json: D) -> Result<Option<u32>, D::Error> {
    match Option::<f64>::deserialize(json)? {
        Some(number) if f64::from(number as u32) != number => Err(serde::de::Error::custom(
            "expected an unsigned 32-bit integer",
        )),
        number => Ok(number.map(|it| it as u32)),
    }
}

impl Token {
    fn parse(self) -> Result<u64, Problem> {
        let text = match self {
            Self::Text(text) => text,
            Self::Number(number) => number.to_string(),
        };
        let problem = || Code::Invalid.because("token: expected the digits of the grant's token");
        match text.starts_with(|first| ('1'..='9').contains(&first)) {
            // This also refuses a floating-point number, which may have been rounded.
            true => text.parse().map_err(|_| problem().unprocessable()),
            false => Err(problem()),
        }
    }
}

impl AcquireRequest {
    fn options(&self) -> Result<AcquireOptions, Problem> {
        let seconds =
            |field, value: f64, min, max: Duration| {
                let max = max.as_secs_f64();
                match (min..=max).contains(&value) {
                    true => Ok(Duration::from_secs_f64(value)),
                    false => Err(Code::Invalid
                        .because(format_args!("{field}: must be {min} to {max} seconds"))),
                }
            };
        let options = AcquireOptions::lease(seconds("lease_s", self.lease_s, 1.0, LEASE_MAX)?)
            .wait(seconds(
                "wait_s",
                self.wait_s.unwrap_or(0.0),
                0.0,
                WAIT_MAX,
            )?)
            .min_work(Duration::from_millis(self.min_work_ms.unwrap_or(0).into()));
        Ok(match self.dismissible {
            Some(true) => options.dismissible(),
            _ => options,
        })
    }
}

impl Held {
    pub(super) fn valid_until(&self) -> Instant {
        match self {
            Self::Key(ticket) => ticket.valid_until(),
            Self::Set(ticket) => ticket.valid_until(),
        }
    }

    /// Leaves the lock to the caller.
    pub(super) fn detach(self) {
        match self {
            Self::Key(ticket) => _ = ticket.into_token(),
            Self::Set(ticket) => _ = ticket.into_token(),
        }
    }
}

fn keys(
    key: Option<Key>,
    keys: Option<Vec<KeyEntry>>,
    default: MaxHolders,
) -> Result<Vec<(String, MaxHolders)>, Problem> {
    let entries = match (key, keys) {
        (Some(key), None) => return Ok(vec![(key.0, default)]),
        (None, Some(entries)) if (1..=SET_KEYS_MAX).contains(&entries.len()) => entries,
        (None, Some(_)) => {
            return Err(
                Code::Invalid.because(format_args!("keys: must have 1 to {SET_KEYS_MAX} keys"))
            );
        }
        _ => return Err(Code::Invalid.because("give exactly one of `key` and `keys`")),
    };
    let mut keys: Vec<(String, _)> = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let (key, mode) = match entry {
            KeyEntry::Plain(key) => (key.0, default),
            KeyEntry::WithMode(it) => (it.key.0, mode(it.shared, it.permits)?),
        };
        // The client checks these too, but only after sorting, which loses the position.
        let at = format_args!("keys[{index}]");
        validate_key(key.as_bytes())
            .map_err(|error| Problem::from(InvalidArgument::Key(error)).at(at))?;
        if keys.iter().any(|earlier| earlier.0 == key) {
            let problem = Code::Invalid.because(format_args!("{key:?} is listed twice"));
            return Err(problem.unprocessable().at(at));
        }
        keys.push((key, mode));
    }
    Ok(keys)
}

fn mode(shared: Option<bool>, permits: Option<u32>) -> Result<MaxHolders, Problem> {
    match (shared, permits) {
        (Some(true), Some(_)) => {
            Err(Code::Invalid.because("give either `shared` or `permits`, not both"))
        }
        (Some(true), None) => Ok(MaxHolders::SHARED),
        (_, Some(count)) => Ok(MaxHolders::permits(count).ok_or(InvalidArgument::Permits(count))?),
        (_, None) => Ok(MaxHolders::EXCLUSIVE),
    }
}
