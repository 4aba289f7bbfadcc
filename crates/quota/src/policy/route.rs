//! Matches URL paths against *routes*: path templates as OpenAPI writes them.
//!
//! Also computes the *loose form* of a path. That is a normalized spelling, shared by all paths that many
//! routers treat as equal.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::str::FromStr;
use std::sync::Arc;

/// The most segments of a route.
const SEGMENTS_MAX: usize = 64;

/// A pattern such as `/v1/users/{id}/export`. It is stored as its text.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Route {
    text: Arc<str>,
    /// The segments between slashes. The first is the empty text before the leading slash.
    segments: Arc<[Segment]>,
    /// Whether the route ends in `{*name}`, which stands for one or more further segments.
    has_rest: bool,
}

/// One segment of a route, as the literal texts before, between and after its parameters. `{name}.json` has
/// `""` and `".json"`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Segment(Box<[Box<str>]>);

/// Why a text is no route. The message says how to fix it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    #[error("begin it with `/`")]
    Relative,
    #[error("write a parameter as `{{name}}`, and the rest of a path as `{{*name}}`")]
    Parameter,
    #[error("put `{{*name}}` alone into the last segment")]
    Rest,
    #[error("put some text between two parameters")]
    Adjacent,
    #[error("give only the path, without `?`, `#` or spaces")]
    NoPath,
    #[error("use at most {SEGMENTS_MAX} segments")]
    TooLong,
}

impl Route {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    #[must_use]
    pub fn segments(&self) -> &[Segment] {
        &self.segments
    }

    #[must_use]
    pub fn has_rest(&self) -> bool {
        self.has_rest
    }

    /// Whether `path` matches this route, with literal text compared byte for byte. A parameter never matches
    /// empty text.
    #[must_use]
    pub fn accepts(&self, path: &str) -> bool {
        let mut parts = path.splitn(self.segments.len().saturating_add(1), '/');
        self.segments.iter().all(|segment| parts.next().is_some_and(|part| segment.accepts(part)))
            && parts.next().map_or(!self.has_rest, |rest| self.has_rest && !rest.is_empty())
    }

    /// An example of a path that this route accepts.
    #[must_use]
    pub fn example(&self) -> String {
        let segments = self.segments.iter().map(|segment| segment.0.join("1"));
        Vec::from_iter(segments.chain(self.has_rest.then(|| "1".into()))).join("/")
    }

    /// This route, normalized so that it accepts the [loose form](loose_path) of its paths.
    #[must_use]
    pub fn loosened(&self) -> Self {
        let mut segments = &*self.segments;
        while let [before @ .., last] = segments
            && !self.has_rest
            && before.len() > 1
            && last.literal() == Some("")
        {
            segments = before;
        }
        let loosen = |segment: &Segment| Segment(segment.0.iter().map(|text| fold(text).into()).collect());
        Self { segments: segments.iter().map(loosen).collect(), ..self.clone() }
    }
}

impl Segment {
    /// The segment's text, if it has no parameter.
    #[must_use]
    pub fn literal(&self) -> Option<&str> {
        if let [only] = &*self.0 { Some(only) } else { None }
    }

    fn accepts(&self, text: &str) -> bool {
        let [first, between @ .., last] = &*self.0 else { return self.literal() == Some(text) };
        let inner = text.strip_prefix(&**first).and_then(|text| text.strip_suffix(&**last));
        let left = inner.and_then(|inner| {
            between.iter().try_fold(inner, |left, end| {
                let mut chars = left.chars();
                chars.next()?;
                Some(chars.as_str().split_once(&**end)?.1)
            })
        });
        left.is_some_and(|last_parameter| !last_parameter.is_empty())
    }

    fn parse(mut text: &str) -> Result<Self, RouteError> {
        let mut literals = Vec::<Box<str>>::new();
        while let Some((literal, rest)) = text.split_once('{') {
            let (name, rest) = rest.split_once('}').ok_or(RouteError::Parameter)?;
            match name {
                _ if name.starts_with('*') => return Err(RouteError::Rest),
                _ if !is_name(name) => return Err(RouteError::Parameter),
                _ if literal.is_empty() && !literals.is_empty() => return Err(RouteError::Adjacent),
                _ => literals.push(literal.into()),
            }
            text = rest;
        }
        literals.push(text.into());
        // Other routers write `:id`, `<id>` and `*`, which would silently match nothing here.
        let is_foreign = literals.first().is_some_and(|first| first.starts_with(':'))
            || literals.iter().any(|literal| literal.contains(['}', '*', '<']));
        if is_foreign { Err(RouteError::Parameter) } else { Ok(Self(literals.into())) }
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "_-.".contains(c))
}

impl FromStr for Route {
    type Err = RouteError;

    fn from_str(text: &str) -> Result<Self, RouteError> {
        if !text.starts_with('/') {
            return Err(RouteError::Relative);
        }
        if text.contains(|c: char| c == '?' || c == '#' || c.is_whitespace() || c.is_control()) {
            return Err(RouteError::NoPath);
        }
        let before_rest = text.strip_suffix('}').and_then(|text| text.rsplit_once("/{*"));
        let before_rest = before_rest.filter(|(_, name)| is_name(name)).map(|(before, _)| before);
        let segments: Arc<[Segment]> =
            before_rest.unwrap_or(text).split('/').map(Segment::parse).collect::<Result<_, _>>()?;
        if segments.len() > SEGMENTS_MAX.saturating_add(1) {
            return Err(RouteError::TooLong);
        }
        Ok(Self { text: text.into(), segments, has_rest: before_rest.is_some() })
    }
}

impl TryFrom<String> for Route {
    type Error = RouteError;

    fn try_from(text: String) -> Result<Self, RouteError> {
        text.parse()
    }
}

impl From<Route> for String {
    fn from(route: Route) -> Self {
        route.text.to_string()
    }
}

/// The loose form of a path: percent-decoded, in lower case, and without query and trailing slashes. Express
/// and ASP.NET, among others, send all paths that agree in this form to one handler. `None` if the `value` is
/// no path.
#[must_use]
pub fn loose_path(value: &str) -> Option<Cow<'_, str>> {
    let path = value.split_once('?').map_or(value, |(path, _)| path);
    let trimmed = path.trim_end_matches('/');
    value.starts_with('/').then(|| fold(if trimmed.is_empty() { "/" } else { trimmed }))
}

/// Percent-decodes a part of a path, and converts it to lower case.
pub(super) fn fold(text: &str) -> Cow<'_, str> {
    if text.bytes().any(|byte| byte == b'%' || byte.is_ascii_uppercase()) {
        percent_encoding::percent_decode_str(text).decode_utf8_lossy().to_ascii_lowercase().into()
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_stands_for_a_part_of_one_segment() {
        for (route, accepted, refused) in [
            ("/u/{id}/x", &["/u/7/x", "/u/é/x"][..], &["/u//x", "/u/7/8/x", "/u/7/x/", "/u/7", "u/7/x"][..]),
            ("/f/{name}.{type}", &["/f/a.b", "/f/..b", "/f/a.b.c"], &["/f/.b", "/f/a.", "/f/a"]),
            ("/v{n}/{id}:cancel", &["/v1/7:cancel"], &["/v/7:cancel", "/v1/:cancel"]),
            ("/a{x}a", &["/aba"], &["/a", "/aa"]),
            ("/f/{*rest}", &["/f/a", "/f/a/b/"], &["/f/", "/f", "/g/a"]),
            ("/{*all}", &["/a"], &["/", ""]),
            ("/", &["/"], &["", "/a", "//"]),
        ] {
            let parsed: Route = route.parse().unwrap();
            accepted.iter().for_each(|path| assert!(parsed.accepts(path), "{route} {path}"));
            refused.iter().for_each(|path| assert!(!parsed.accepts(path), "{route} {path}"));
        }
    }

    #[test]
    fn the_syntax_of_other_routers_is_refused() {
        for route in ["u", "/u/:id", "/u/<id>", "/u/*", "/u/{id", "/u/id}", "/{}", "/{a}{b}", "/{id:[0-9]+}"]
        {
            assert!(route.parse::<Route>().is_err(), "{route}");
        }
        assert_eq!("/{*a}/b".parse::<Route>(), Err(RouteError::Rest));
        assert_eq!("/a?b={c}".parse::<Route>(), Err(RouteError::NoPath));
    }

    #[test]
    fn a_loose_route_accepts_the_loose_form_of_its_paths() {
        for (route, path) in [("/Users/{id}/", "/%75SERS/7"), ("/café", "/caf%C3%A9//?a=b"), ("/", "//")] {
            let loose = route.parse::<Route>().unwrap().loosened();
            assert!(loose.accepts(&loose_path(path).unwrap()), "{route} {path}");
        }
    }
}
