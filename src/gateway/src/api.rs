//! The lock operations. The doc comments of their types are the text of the OpenAPI document.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ticketing_client::limits::{DISMISSAL_MAX, LEASE_MAX, WAIT_MAX};
use ticketing_client::sans_io::Keys;
use ticketing_client::{
    AcquireError, AcquireOptions, Dismiss, InvalidArgument, MaxHolders, NamedAttempt,
    QueuePosition, Released, TicketSet,
};
use ticketing_protocol::limits::SET_KEYS_MAX;
use ticketing_protocol::validate_key;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::{OpenApi, ToSchema};

use super::Gateway;
use super::ids;
use super::problem::{Code, Problem};
use super::rooms;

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
    /// Seconds to wait in the queue. With the default of 0, a held key gives `held`.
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
    id: Option<Id>,
    /// Rises with every request for this id, from 1. The default is 1.
    #[schema(minimum = 1, maximum = 1000000)]
    #[serde(default, deserialize_with = "integer")]
    attempt: Option<u32>,
}

/// Give the same `key` or `keys` as in the acquire.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"key": "seat/A-12", "id": "3f9c2a7e51d04b86", "attempt": 2})))]
pub(super) struct CancelRequest {
    key: Option<Key>,
    #[schema(min_items = 1, max_items = 16)]
    keys: Option<Vec<KeyEntry>>,
    id: Id,
    /// Above that of every earlier request for this id.
    #[schema(required, value_type = u32, minimum = 1, maximum = 1000000)]
    #[serde(default, deserialize_with = "integer")]
    attempt: Option<u32>,
}

/// Identifies one acquire among all callers of this credential, such as a UUID. A later request with it
/// continues that acquire at any gateway, and gives up its earlier grant.
#[derive(Deserialize, ToSchema)]
#[schema(pattern = r"^[!-~]{1,128}$")]
struct Id(String);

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
    #[serde(default, deserialize_with = "object")]
    reopen: Option<Reopening>,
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

/// Ends the wait of dismissible acquires.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Dismissal {
    /// 1 to 64 bytes without control characters, such as "sold out".
    #[schema(pattern = r"^[^\x00-\x1f\x7f-\x9f]{1,64}$")]
    reason: String,
    /// The released keys whose waiters are dismissed. The default is a single key, or a set's exclusive keys.
    #[schema(min_items = 1)]
    keys: Option<Vec<Key>>,
    /// Seconds for which new acquires are dismissed too, unless a holder reopens the key.
    #[schema(minimum = 0, maximum = 60)]
    duration_s: Option<f64>,
}

/// Ends a lasting dismissal.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Reopening {
    /// As in a dismissal.
    #[schema(min_items = 1)]
    keys: Option<Vec<Key>>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Cancellation {
    /// Always true, also if the id was unknown.
    canceled: bool,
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
    retried: bool,
}

/// A validated acquire.
struct Acquire {
    keys: Keys,
    options: AcquireOptions,
    /// With an id: the attempt, and the first key in sort order.
    named: Option<(NamedAttempt, String)>,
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
        description = "423: `held`, `overloaded`, `timed_out`, `lease_too_short`. 410: `dismissed`. 412: `superseded`. \
            424: `unavailable`, `indeterminate`, `misconfigured`. 401: `unauthorized`. \
            403: `forbidden`. Others: `invalid`"),
))]
pub(super) async fn acquire(
    gateway: &Gateway,
    request: AcquireRequest,
    from: SocketAddr,
) -> Result<TicketSet, Problem> {
    let Acquire {
        keys,
        mut options,
        named,
    } = request.validate()?;
    let mut new_id = None;
    if let Some((attempt, first_key)) = named {
        options = options.named(attempt);
        let is_new = gateway.ids.borrow_mut().insert(attempt.name, &first_key)?;
        new_id = is_new.then_some(attempt.name);
    }
    let on_queued = |it: QueuePosition| tracing::debug!(%from, ahead = it.ahead, "queued");
    let result = gateway.client.acquire_keys(keys, options, on_queued).await;
    if let (Err(AcquireError::InvalidArgument(_)), Some(name)) = (&result, new_id) {
        // The corrected request may have other keys.
        gateway.ids.borrow_mut().remove(name);
    }
    Ok(result?)
}

/// Cancel an acquire by its id
///
/// Leaves the queue, or releases the id's grant. Works at any gateway, and takes at most 5 s.
#[utoipa::path(post, path = "/v1/cancel", tag = "locks", request_body = CancelRequest, responses(
    (status = 200, description = "The id neither waits nor holds the lock", body = Cancellation),
    (status = "4XX", body = Problem, content_type = "application/problem+json",
        description = "412: `superseded`. 424: `unavailable`, `indeterminate`, `misconfigured`. 401: `unauthorized`. \
            403: `forbidden`. Others: `invalid`"),
))]
pub(super) async fn cancel(
    gateway: &Gateway,
    request: CancelRequest,
) -> Result<Cancellation, Problem> {
    let keys = key_names(request.key, request.keys)?;
    let number = request.attempt.ok_or_else(|| {
        Code::Invalid.because(
            "give an `attempt` above the last one, so that a delayed cancel cannot release a later grant",
        )
    })?;
    let attempt = ids::attempt(&request.id.0, number)?;
    gateway.client.cancel_named(&keys, attempt).await?;
    Ok(Cancellation { canceled: true })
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
pub(super) async fn release(
    gateway: &Gateway,
    request: ReleaseRequest,
) -> Result<Release, Problem> {
    let client = &gateway.client;
    let keys = key_names(request.key, request.keys)?;
    let token = request.token.parse()?;
    let names = |keys: Option<Vec<Key>>| match keys {
        Some(keys) if keys.is_empty() => Err(Code::Invalid
            .because("name at least one key to dismiss or reopen, or omit their `keys`")),
        keys => Ok(Vec::from_iter(keys.into_iter().flatten().map(|it| it.0))),
    };
    let outcome = match (&keys[..], request.dismiss, request.reopen) {
        (_, Some(_), Some(_)) => {
            return Err(Code::Invalid.because("give either `dismiss` or `reopen`, not both"));
        }
        (_, Some(it), None) => {
            let duration = seconds(
                "dismiss.duration_s",
                it.duration_s.unwrap_or(0.0),
                0.0,
                DISMISSAL_MAX,
            )?;
            client
                .release_and_dismiss(
                    &keys,
                    token,
                    &names(it.keys)?,
                    Dismiss::new(&it.reason).lasting(duration),
                )
                .await
        }
        (_, None, Some(it)) => {
            client
                .release_and_reopen(&keys, token, &names(it.keys)?)
                .await
        }
        ([key], ..) => client.release(key, token).await,
        _ => client.release_set(&keys, token).await,
    }?;
    if outcome == Released::Released {
        gateway.holders.remove(token);
    }
    Ok(Release {
        released: outcome == Released::Released,
        retried: outcome == Released::NotCurrentAfterRetry,
    })
}

pub(super) fn openapi() -> String {
    #[derive(OpenApi)]
    #[openapi(
        info(title = "Ticketing gateway"),
        paths(acquire, release, cancel, rooms::api::close_room, rooms::api::reopen_room),
        security((), ("bearer" = [])),
    )]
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
    for request in ["AcquireRequest", "ReleaseRequest", "CancelRequest"] {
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
    let has = |field: &str| json!({"required": [field], "properties": {field: {"not": {"type": "null"}}}});
    schemas["AcquireRequest"]["anyOf"] = json!([has("id"), {"not": has("attempt")}]);
    schemas["ReleaseRequest"]["not"] = json!({"allOf": [has("dismiss"), has("reopen")]});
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
    fn validate(self) -> Result<Acquire, Problem> {
        let lease = seconds("lease_s", self.lease_s, 1.0, LEASE_MAX)?;
        let wait = seconds("wait_s", self.wait_s.unwrap_or(0.0), 0.0, WAIT_MAX)?;
        let attempt = match (self.id, self.attempt) {
            (Some(id), number) => Some(ids::attempt(&id.0, number.unwrap_or(1))?),
            (None, None) => None,
            (None, Some(_)) => return Err(Code::Invalid.because("`attempt` needs an `id`")),
        };
        let mut options = AcquireOptions::lease(lease)
            .wait(wait)
            .position_updates(false)
            .min_work(Duration::from_millis(self.min_work_ms.unwrap_or(0).into()));
        if self.dismissible == Some(true) {
            options = options.dismissible();
        }
        let mut entries = keys(self.key, self.keys, mode(self.shared, self.permits)?)?;
        entries.sort_unstable();
        let keys = match &entries[..] {
            [(key, mode)] => {
                options = mode
                    .limit()
                    .map_or(options.shared(), |count| options.permits(count.into()));
                Keys::one(key.into())
            }
            _ => Keys::mixed(&entries),
        }?;
        Ok(Acquire {
            keys,
            options,
            named: attempt.map(|it| (it, entries.swap_remove(0).0)),
        })
    }
}

impl Grant {
    /// The caller sent its request before `received_at`, so it underestimates the end of the lease.
    pub(super) fn new(ticket: &TicketSet, received_at: Instant) -> Self {
        let valid_for = ticket.valid_until().saturating_duration_since(received_at);
        Self {
            token: ticket.token().to_string(),
            domain: ticket.domain().to_string(),
            valid_for_ms: valid_for.as_millis() as u64,
        }
    }
}

fn seconds(field: &str, value: f64, min: f64, max: Duration) -> Result<Duration, Problem> {
    let max = max.as_secs_f64();
    match (min..=max).contains(&value) {
        true => Ok(Duration::from_secs_f64(value)),
        false => {
            Err(Code::Invalid.because(format_args!("{field}: must be {min} to {max} seconds")))
        }
    }
}

fn key_names(key: Option<Key>, entries: Option<Vec<KeyEntry>>) -> Result<Vec<String>, Problem> {
    Ok(Vec::from_iter(
        keys(key, entries, MaxHolders::EXCLUSIVE)?
            .into_iter()
            .map(|it| it.0),
    ))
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
