//! Renders the waiting page, from the built-in template or the operator's.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::LazyLock;

use html5gum::{DefaultEmitter, Token, Tokenizer};
use minijinja::{Environment, HtmlEscape, UndefinedBehavior, Value, context};
use ticketing_core::rooms::Invitation;
use ticketing_protocol::limits::KEY_MAX_BYTES;
use ticketing_security::files;

use super::examples::{examples, examples_without_position};
use super::limits::{PAGE_BYTES_MAX, REFRESH_URL_BYTES_MAX};
use super::notice::{Notice, State};
use super::request::{is_language, last_segment};

/// The template's name. Its `.html` extension makes minijinja escape the variables.
const NAME: &str = "page.html";
const VARIABLES: [&str; 15] = [
    "polling",
    "room",
    "language",
    "state",
    "reason",
    "expired",
    "invitation",
    "number",
    "position",
    "progress_percent",
    "estimated_wait_s",
    "opens_in_s",
    "draw",
    "title",
    "message",
];

static BUILT_IN: LazyLock<Template> = LazyLock::new(|| {
    Template::parse(include_str!("page.html").to_owned()).expect("a test checks it")
});
static SCRIPT: LazyLock<String> = LazyLock::new(|| {
    let lines = include_str!("poll.js").lines().map(str::trim);
    lines.filter(|it| !it.starts_with("//")).collect()
});

/// The operator's template and its file, if there is one.
pub struct WaitingPage(Option<(PathBuf, Template)>);

/// The parts of a visitor's request that affect the page.
#[derive(Clone, Copy, Default)]
pub(super) struct PageRequest<'a> {
    pub room: &'a str,
    pub uri: Option<&'a str>,
    pub language: &'a str,
}

struct Template {
    environment: Environment<'static>,
    /// Whether it uses `draw`. Any other template may assume that a number comes with a position.
    knows_draws: bool,
    /// Whether it makes sense to a visitor whose place is not drawn yet.
    can_omit_position: bool,
}

impl WaitingPage {
    /// # Errors
    /// A message with the file, the cause and a remedy.
    pub fn load(path: Option<PathBuf>) -> Result<Self, String> {
        let Some(path) = path else {
            return Ok(Self(None));
        };
        let template = Template::parse(files::read_text("template", &path)?)
            .and_then(Template::checked)
            .map_err(|error| format!("template {}: {error}", path.display()))?;
        Ok(Self(Some((path, template))))
    }

    pub(super) fn reload(&mut self) {
        let Some((path, _)) = &self.0 else { return };
        match Self::load(Some(path.clone())) {
            Ok(page) => {
                *self = page;
                tracing::info!("reloaded the template");
            }
            Err(error) => tracing::error!("reload failed; keeping the current template: {error}"),
        }
    }

    pub(super) fn render(&self, request: PageRequest<'_>, notice: &Notice) -> String {
        if let Some((path, template)) = &self.0 {
            let page = match notice.lacks_position() && !template.can_omit_position {
                true => Err(
                    "it shows a position, which does not exist before the draw; use `draw` in it"
                        .to_owned(),
                ),
                false => template.render(request, notice),
            };
            match page {
                Ok(page) => return page,
                Err(error) => tracing::error!(
                    "showing the built-in page; template {}: {error}",
                    path.display()
                ),
            }
        }
        BUILT_IN.render(request, notice).expect("a test checks it")
    }
}

impl Template {
    fn parse(source: String) -> Result<Self, String> {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.add_filter("duration", duration);
        environment
            .add_template_owned(NAME, source)
            .map_err(describe)?;
        let template = environment.get_template(NAME).map_err(describe)?;
        Ok(Self {
            knows_draws: template.undeclared_variables(false).contains("draw"),
            can_omit_position: true,
            environment,
        })
    }

    /// Finds mistakes before a visitor does, by rendering every state with the longest values.
    fn checked(mut self) -> Result<Self, String> {
        let is_known = |name: &str| {
            VARIABLES.contains(&name) || self.environment.globals().any(|it| it.0 == name)
        };
        let template = self.environment.get_template(NAME).map_err(describe)?;
        let used = template.undeclared_variables(false);
        if let Some(name) = used.iter().find(|it| !is_known(it)) {
            return Err(format!(
                "unknown variable `{name}`; use {}",
                VARIABLES.join(", ")
            ));
        }
        let (room, uri) = ("a".repeat(KEY_MAX_BYTES), "a".repeat(REFRESH_URL_BYTES_MAX));
        // To cover the translations, render the template for each of its string literals that looks like a
        // language code.
        let literals = template
            .source()
            .split(['"', '\''])
            .filter(|it| is_language(it));
        let mut can_omit_position = true;
        for language in BTreeSet::from_iter(literals.chain([""])) {
            let request = PageRequest {
                room: &room,
                uri: Some(&uri),
                language,
            };
            can_omit_position &= self.knows_draws
                || examples_without_position().all(|notice| self.omits_position(request, &notice));
            for notice in examples().chain(examples_without_position().filter(|_| self.knows_draws))
            {
                self.render(request, &notice)
                    .and_then(|page| check_markup(&page))
                    .map_err(|error| {
                        format!(
                            "in the state `{}` and the language \"{language}\": {error}",
                            notice.state.name()
                        )
                    })?;
            }
        }
        self.can_omit_position = can_omit_position;
        Ok(self)
    }

    /// The operator's message. Without one, it explains a draw in a template that does not do so itself.
    fn message<'a>(&self, notice: &'a Notice) -> Cow<'a, str> {
        match &notice.draw {
            Some(draw) if !self.knows_draws && draw.seed.is_none() && notice.message.is_empty() => format!(
                "Places in the queue are drawn at random at the opening, so coming earlier gains nothing. The \
                 SHA-256 of the draw's seed is {}.",
                draw.seed_sha256
            )
            .into(),
            _ => notice.message.as_str().into(),
        }
    }

    /// Whether a notice without a position renders, and prints no `none` where the position would be.
    fn omits_position(&self, request: PageRequest<'_>, notice: &Notice) -> bool {
        let with_position = Notice {
            position: Some(1),
            progress_percent: Some(1),
            estimated_wait_s: notice.opens_in_s,
            ..notice.clone()
        };
        let nones = |notice| {
            Some(
                self.render(request, notice)
                    .ok()?
                    .to_lowercase()
                    .matches("none")
                    .count(),
            )
        };
        nones(notice).is_some_and(|count| Some(count) <= nones(&with_position))
    }

    fn render(&self, request: PageRequest<'_>, notice: &Notice) -> Result<String, String> {
        let variables = context! {
            polling => Value::from_safe_string(polling(request.uri, notice)),
            room => request.room,
            language => request.language,
            state => notice.state,
            reason => notice.reason,
            expired => notice.expired,
            invitation => notice.invitation,
            number => notice.number.filter(|_| self.knows_draws || !notice.lacks_position()),
            position => notice.position,
            progress_percent => notice.progress_percent,
            estimated_wait_s => notice.estimated_wait_s,
            opens_in_s => notice.opens_in_s,
            draw => notice.draw,
            title => notice.title,
            message => self.message(notice),
        };
        let page = self
            .environment
            .get_template(NAME)
            .and_then(|it| it.render(variables))
            .map_err(describe)?;
        match page.len() {
            ..=PAGE_BYTES_MAX => Ok(page),
            bytes => Err(format!(
                "the page can have {bytes} bytes, and the limit is {PAGE_BYTES_MAX}; serve images and styles \
                 from a path outside the room"
            )),
        }
    }
}

/// The HTML that makes the page poll: a script, and a `<meta>` refresh for browsers without JavaScript. The
/// script writes the opening `<noscript>` tag, which disables that refresh.
fn polling(uri: Option<&str>, notice: &Notice) -> String {
    let (script, delay_ms) = (&*SCRIPT, notice.retry_after_ms);
    let refresh = match notice.state {
        State::NoCookies => String::new(),
        _ => {
            let (delay_s, target) = (delay_ms.div_ceil(1_000), uri.and_then(refresh_target));
            format!(
                "<meta http-equiv=refresh content=\"{delay_s}{}\">",
                target.unwrap_or_default()
            )
        }
    };
    // `Visit::is_refresh` needs the `Referer` header. But if the URL has an invitation's token, that header
    // would leak it in the requests for the page's images.
    let referrer = match uri.is_some_and(|it| it.contains(Invitation::PARAMETER)) {
        true => "no-referrer",
        false => "same-origin",
    };
    format!(
        "<meta name=referrer content={referrer}>\
         <script data-retry-ms={delay_ms}>{script}</script>{refresh}</noscript>"
    )
}

/// The `url` part of the `<meta>` refresh. Without it, a browser whose URL has a `#fragment` would scroll
/// instead of reloading.
fn refresh_target(uri: &str) -> Option<String> {
    let url = HtmlEscape(last_segment(uri)).to_string();
    (url.len() <= REFRESH_URL_BYTES_MAX).then(|| format!(";url=./{url}"))
}

fn check_markup(page: &str) -> Result<(), String> {
    if running_polling_scripts(page) != 1 {
        return Err("the page must poll; put {{ polling }} into its <head>, once, and outside any comment or other \
                    element".to_owned());
    }
    let page = page.to_ascii_lowercase();
    for tag in ["script", "pre", "textarea"] {
        let spans_lines = |rest: &str| {
            let content = rest
                .split_once('>')
                .and_then(|it| it.1.split_once(&format!("</{tag}")));
            content.is_some_and(|it| it.0.trim().contains('\n'))
        };
        if page.split(&format!("<{tag}")).skip(1).any(spans_lines) {
            return Err(format!(
                "a <{tag}> element has several lines, which nginx would receive as one; write it on one \
                 line, or load it from a path outside the room"
            ));
        }
    }
    Ok(())
}

/// How many copies of the script a browser would run. In a comment or a `<title>`, for example, it is only text.
fn running_polling_scripts(page: &str) -> usize {
    let is_inert = |name: &[u8]| name == b"template" || name == b"noframes";
    let mut emitter = DefaultEmitter::default();
    emitter.naively_switch_states(true);
    let (mut copies, mut inert_depth, mut is_in_script) = (0, 0_usize, false);
    for Ok(token) in Tokenizer::new_with_emitter(page, emitter) {
        let follows_script_tag = std::mem::take(&mut is_in_script);
        match token {
            Token::StartTag(tag) if is_inert(&tag.name) => inert_depth += 1,
            Token::EndTag(tag) if is_inert(&tag.name) => {
                inert_depth = inert_depth.saturating_sub(1)
            }
            Token::StartTag(tag) if *tag.name == b"script" => is_in_script = inert_depth == 0,
            Token::String(text) if follows_script_tag && **text == SCRIPT.as_bytes() => copies += 1,
            _ => {}
        }
    }
    copies
}

fn duration(seconds: u64) -> String {
    let rounded = |unit_s: u64| seconds.saturating_add(unit_s / 2) / unit_s;
    match seconds {
        ..60 => "less than a minute".to_owned(),
        60..90 => "about a minute".to_owned(),
        90..7_200 => format!("about {} minutes", rounded(60)),
        7_200..172_800 => format!("about {} hours", rounded(3_600)),
        _ => format!("about {} days", rounded(86_400)),
    }
}

fn describe(error: minijinja::Error) -> String {
    error.to_string().replace(&format!("(in {NAME}:"), "(line ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(source: &str) -> Result<Template, String> {
        Template::parse(source.to_owned())?.checked()
    }

    #[test]
    fn mistakes_are_found_at_load() {
        assert_eq!(load(include_str!("page.html")).err(), None);
        for (source, expected) in [
            ("\n{% if %}", "(line 2)"),
            (
                "{% if position == 7 %}{{ postion }}{% endif %}",
                "`postion`",
            ),
            ("{{ estimated_wait_s // 60 }}", "state `closed`"),
            (
                "{% if language == 'de' %}{{ title.de }}{% endif %}",
                "language \"de\"",
            ),
            ("{{ polling }}", "once"),
            ("<SCRIPT>// a\nb()</SCRIPT>", "several lines"),
            (&"a".repeat(PAGE_BYTES_MAX), "the limit is"),
        ] {
            let error = load(&format!("{{{{ polling }}}}{source}")).err();
            assert!(
                error.as_ref().is_some_and(|it| it.contains(expected)),
                "{expected}: {error:?}"
            );
        }
    }

    #[test]
    fn polling_counts_only_where_a_browser_runs_it() {
        for (open, close) in [
            ("<!-- ", " -->"),
            ("<!--[if IE]>", "<![endif]-->"),
            ("<title>", "</title>"),
            ("<noscript>", "</noscript>"),
            ("<noframes>", "</noframes>"),
            ("<template>", "</template>"),
            ("<script>", "</script>"),
            ("<meta content='", "'>"),
        ] {
            let error = load(&format!("{open}{{{{ polling }}}}{close}")).err();
            assert!(
                error.is_some_and(|error| error.contains("must poll")),
                "{open}"
            );
            assert_eq!(
                load(&format!("{open}a{close}{{{{ polling }}}}")).err(),
                None
            );
        }
    }

    #[test]
    fn a_late_failure_shows_the_built_in_page() {
        let template =
            load("{{ polling }}{% if room == 'sale' %}{{ room.missing }}{% endif %}").unwrap();
        let page = WaitingPage(Some((PathBuf::new(), template)));
        let text = page.render(
            PageRequest {
                room: "sale",
                ..PageRequest::default()
            },
            &Notice::new(State::Full, None),
        );
        assert!(text.contains("The queue is full"));
    }

    #[test]
    fn a_template_without_the_draw_is_shown_before_it_unless_it_needs_a_position() {
        let undrawn = examples_without_position()
            .find(|notice| notice.state == State::Scheduled && notice.message.is_empty())
            .unwrap();
        for (source, is_shown) in [
            ("{% if number %}{{ position + 1 }}{% endif %}", true),
            (
                "{% if position is not none %}{{ position }}{% endif %}{{ reason }}",
                true,
            ),
            (
                "{% if state == 'scheduled' %}{{ position }}{% endif %}",
                false,
            ),
            (
                "{% if state == 'scheduled' %}{{ estimated_wait_s | duration }}{% endif %}",
                false,
            ),
        ] {
            let template = load(&format!(
                "{{{{ polling }}}}Our page {source}{{{{ message }}}}"
            ))
            .unwrap();
            let page = WaitingPage(Some((PathBuf::new(), template)))
                .render(PageRequest::default(), &undrawn);
            assert_eq!(page.contains("Our page"), is_shown, "{source}");
            assert!(page.contains("drawn at random"), "{source}");
        }
        let error =
            load("{{ polling }}{% if draw and number %}{{ position + 1 }}{% endif %}").err();
        assert!(error.unwrap().contains("in the state"));
    }

    #[test]
    fn the_refresh_stays_on_the_site() {
        for (uri, url) in [
            ("/", ""),
            ("//example.com", "example.com"),
            ("/a/javascript:b", "javascript:b"),
            ("/a/b?c=/\"><", "b?c=&#x2f;&quot;&gt;&lt;"),
        ] {
            assert_eq!(refresh_target(uri), Some(format!(";url=./{url}")));
        }
        assert_eq!(refresh_target(&"\"".repeat(REFRESH_URL_BYTES_MAX)), None);
    }
}
