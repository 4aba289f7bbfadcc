//! The HTTP client and shared flags of commands that talk to a daemon.

use anyhow::{Context as _, bail};
use quorate_config::ConfigError;
use quorate_server::admin::OPERATOR_HEADER;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout of a request. It exceeds the admin listener's own limit of 15 s, so that the listener can
/// first answer that the outcome is unknown.
const TIMEOUT: Duration = Duration::from_secs(20);

/// An HTTP client that trusts only the certificates in this file, or the system's CAs if there is none.
///
/// # Errors
/// The file is unreadable or invalid, or TLS cannot be set up.
pub fn http_client(ca: Option<&Path>) -> anyhow::Result<reqwest::Client> {
    build_client(reqwest::Client::builder().timeout(TIMEOUT), ca)
}

fn build_client(builder: reqwest::ClientBuilder, ca: Option<&Path>) -> anyhow::Result<reqwest::Client> {
    if let Some(file) = ca {
        let pem = std::fs::read(file).map_err(|error| unreadable(file, error))?;
        let certificates = reqwest::Certificate::from_pem_bundle(&pem).unwrap_or_default();
        if certificates.is_empty() {
            bail!("{}: has no certificate; name a PEM file with the authority's", file.display());
        }
    }
    builder
        .tls_backend_preconfigured(quorate_os::tls::command_client(ca)?)
        .no_proxy()
        .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
        .build()
        .context("cannot set up an HTTP client")
}

/// A single-threaded runtime.
///
/// # Errors
/// The system is out of resources.
pub fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")
}

/// Runs an async command to its end. The future is boxed, so that the runtime's code is compiled once for all
/// commands.
///
/// # Errors
/// The command fails, or [`runtime`] does.
pub fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    runtime()?.block_on(futures::FutureExt::boxed_local(command))
}

const ADMIN_DEFAULT: &str = "http://127.0.0.1:8083";

/// The flags that locate an admin listener.
#[derive(Clone, Debug, clap::Args)]
pub struct Endpoint {
    /// A region's admin listener
    #[arg(
        long,
        global = true,
        value_name = "URL",
        default_value = ADMIN_DEFAULT,
        env = "QUORATE_ADMIN"
    )]
    pub admin: String,
    /// The CA (PEM) that signed the listener's certificate, or that certificate [default: the system's CAs]
    #[arg(long, global = true, value_name = "FILE", env = "QUORATE_CA")]
    pub ca: Option<PathBuf>,
}

impl Endpoint {
    /// The admin listener's base URL.
    ///
    /// # Errors
    /// See [`base`].
    pub fn base(&self) -> anyhow::Result<String> {
        base("--admin", &self.admin)
    }

    /// A client that trusts `--ca`.
    ///
    /// # Errors
    /// See [`http_client`].
    pub fn http(&self) -> anyhow::Result<reqwest::Client> {
        http_client(self.ca.as_deref())
    }

    /// A client like [`Self::http`], for a response of any size: it times out only when no data arrives.
    ///
    /// # Errors
    /// See [`http_client`].
    pub fn downloader(&self) -> anyhow::Result<reqwest::Client> {
        build_client(reqwest::Client::builder().read_timeout(TIMEOUT), self.ca.as_deref())
    }
}

/// The flags of commands that may need a token.
#[derive(Clone, Debug, clap::Args)]
pub struct AdminArgs {
    /// The admin listener
    #[command(flatten)]
    pub endpoint: Endpoint,
    /// A file with the admin token
    #[arg(long, global = true, value_name = "FILE", env = "QUORATE_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
}

impl AdminArgs {
    /// Adds the admin token to a request, if `--token-file` is set.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn authorize(&self, request: reqwest::RequestBuilder) -> anyhow::Result<reqwest::RequestBuilder> {
        with_token(request, self.token_file.as_deref())
    }

    /// Sends a GET that usually needs no token. Reads the token's file only if the listener asks for a token.
    ///
    /// # Errors
    /// The daemon does not answer, or wants another token.
    pub async fn get(&self, http: &reqwest::Client, url: &str) -> anyhow::Result<reqwest::Response> {
        let base = self.endpoint.base()?;
        let is_refused = |answer: &reqwest::Response| answer.status() == reqwest::StatusCode::UNAUTHORIZED;
        let mut answer = http.get(url).send().await.map_err(|error| no_answer(&base, &error))?;
        if is_refused(&answer) && self.token_file.is_some() {
            answer = self.authorize(http.get(url))?.send().await.map_err(|error| no_answer(&base, &error))?;
        }
        if is_refused(&answer) {
            bail!(
                "{base} refused ({}): {}",
                answer.status(),
                detail(&answer.text().await.unwrap_or_default())
            );
        }
        Ok(answer)
    }

    /// Creates a client of the admin listener that the flags name.
    ///
    /// # Errors
    /// The flags are invalid.
    pub fn connect(&self) -> anyhow::Result<AdminClient> {
        let token = self.token_file.as_deref().map(quorate_config::read).transpose()?;
        Ok(AdminClient { base: self.endpoint.base()?, http: self.endpoint.http()?, token })
    }
}

/// A client of one admin listener.
pub struct AdminClient {
    base: String,
    http: reqwest::Client,
    token: Option<String>,
}

impl AdminClient {
    /// A request for `path`, with the operator's name and the admin token.
    pub fn request(
        &self,
        method: reqwest::Method,
        path: &str,
        query: &[(&str, &str)],
    ) -> reqwest::RequestBuilder {
        let query = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish();
        let url = format!("{}/v1/{path}{}{query}", self.base, if query.is_empty() { "" } else { "?" });
        let request = with_operator(self.http.request(method, url), None);
        self.token.iter().fold(request, |request, token| request.bearer_auth(token.trim()))
    }

    /// Sends a request and returns the response, whatever its status.
    ///
    /// # Errors
    /// The daemon does not answer.
    pub async fn answer(&self, request: reqwest::RequestBuilder) -> anyhow::Result<reqwest::Response> {
        request.send().await.map_err(|error| no_answer(&self.base, &error))
    }

    /// Returns the response if its status is a success.
    ///
    /// # Errors
    /// The daemon has refused.
    pub async fn accepted(&self, answer: reqwest::Response) -> anyhow::Result<reqwest::Response> {
        let status = answer.status();
        if !status.is_success() {
            bail!("{} refused ({status}): {}", self.base, detail(&answer.text().await.unwrap_or_default()));
        }
        Ok(answer)
    }

    /// The body of a successful `answer`, as raw text and parsed.
    ///
    /// # Errors
    /// The daemon has refused, or the answer is something else.
    pub async fn read<T: DeserializeOwned>(&self, answer: reqwest::Response) -> anyhow::Result<(String, T)> {
        let text = self
            .accepted(answer)
            .await?
            .text()
            .await
            .with_context(|| format!("the answer of {} broke off", self.base))?;
        let parsed = serde_json::from_str(&text)
            .with_context(|| format!("{} is no admin listener of this version", self.base))?;
        Ok((text, parsed))
    }

    /// Sends a request, and returns the body of its successful response as raw text and parsed.
    ///
    /// # Errors
    /// [`Self::answer`] or [`Self::read`] fails.
    pub async fn send<T: DeserializeOwned>(
        &self,
        request: reqwest::RequestBuilder,
    ) -> anyhow::Result<(String, T)> {
        self.read(self.answer(request).await?).await
    }
}

/// Adds a JSON body to a request.
pub fn with_json(request: reqwest::RequestBuilder, body: &Value) -> reqwest::RequestBuilder {
    request.header("content-type", "application/json").body(body.to_string())
}

/// Whether a person at a terminal can be asked a question. Questions go to standard error, so standard output
/// may be a pipe.
#[must_use]
pub fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Reads a terminal's answer to a question that ends in `[y/N]`.
///
/// # Errors
/// Standard input is unreadable.
pub fn is_confirmed() -> anyhow::Result<bool> {
    let mut answer = String::new();
    std::io::stdin()
        .read_line(&mut answer)
        .context("cannot read the answer; give --yes to skip the question")?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Splits arguments of the form `KEY=VALUE`.
///
/// # Errors
/// An argument has no `=`.
pub fn pairs(arguments: &[String]) -> anyhow::Result<Vec<(&str, &str)>> {
    arguments
        .iter()
        .map(|pair| {
            pair.split_once('=').with_context(|| format!("`{pair}`: want KEY=VALUE, such as tenant=42"))
        })
        .collect()
}

/// Adds the bearer token in `file`, if any, to a request.
///
/// # Errors
/// The file cannot be read.
pub fn with_token(
    request: reqwest::RequestBuilder,
    file: Option<&Path>,
) -> anyhow::Result<reqwest::RequestBuilder> {
    let Some(file) = file else { return Ok(request) };
    let token = quorate_config::read(file)?;
    Ok(request.bearer_auth(token.trim()))
}

/// Names the operator for the audit trail: `by`, or else the user who runs this command.
pub fn with_operator(request: reqwest::RequestBuilder, by: Option<&str>) -> reqwest::RequestBuilder {
    let user = || ["SUDO_USER", "USER", "LOGNAME"].into_iter().find_map(|name| std::env::var(name).ok());
    let name = by.map(str::to_owned).or_else(user).unwrap_or_default();
    request.header(OPERATOR_HEADER, name.replace(char::is_control, " ").trim())
}

/// The error for an admin listener that does not answer.
#[must_use]
pub fn no_answer(url: &str, error: &reqwest::Error) -> anyhow::Error {
    let cause = root_cause(error);
    let hint = if cause.contains("certificate") {
        "give --ca the authority of `admin_tls`, and --admin a name that its certificate has"
    } else if cause.contains("HTTP version") {
        "give --admin a region's admin address, with https:// if it has `admin_tls`"
    } else if url.starts_with(ADMIN_DEFAULT) {
        "start the daemon, or give --admin a region's admin address: that of `quorate dev` is http://127.0.0.1:8003"
    } else {
        "start the daemon, or give --admin a region's admin address"
    };
    anyhow::anyhow!("no answer from {url}: {cause}; {hint}")
}

/// The error for a file that cannot be read.
#[must_use]
pub fn unreadable(file: &Path, error: std::io::Error) -> ConfigError {
    ConfigError::Unreadable { file: file.to_owned(), error }
}

/// The `detail` or `title` of an error response in the JSON "problem details" format, or else the whole body.
#[must_use]
pub fn detail(answer: &str) -> String {
    let problem: Value = serde_json::from_str(answer).unwrap_or_default();
    let detail = problem.get("detail").or(problem.get("title")).and_then(Value::as_str);
    detail.unwrap_or(answer).trim().to_owned()
}

/// Percent-encodes text as one path segment.
#[must_use]
pub fn segment(text: &str) -> String {
    text.bytes().fold(String::new(), |mut out, byte| {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            // Writing to a String does not fail.
            let _ = write!(out, "%{byte:02X}");
        }
        out
    })
}

/// Normalizes the value of a URL flag. The scheme defaults to `http://`, a bare port means this machine, and
/// trailing slashes are dropped.
///
/// # Errors
/// The value is not an http or https URL.
pub fn base(flag: &str, url: &str) -> anyhow::Result<String> {
    let url = url.trim();
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    // A URL parser would read `25000` as the address 0.0.97.168.
    let port = rest.trim_start_matches(':');
    let digits = port.split('/').next().unwrap_or_default();
    let is_port = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    let url = if is_port { format!("{scheme}://127.0.0.1:{port}") } else { format!("{scheme}://{rest}") };
    let parsed = reqwest::Url::parse(&url).with_context(|| format!("{flag} {url}: not a URL"))?;
    if !matches!(parsed.scheme(), "http" | "https") || parsed.host_str().is_none() {
        bail!("{flag} {url}: want an http or https URL, such as https://quorate.example:8443");
    }
    Ok(url.trim_end_matches('/').to_owned())
}

/// The innermost cause of a failed request, in one line and without the URL.
#[must_use]
pub fn root_cause(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("no answer within {} s", TIMEOUT.as_secs());
    }
    let mut source: &dyn std::error::Error = error;
    while let Some(next) = source.source() {
        source = next;
    }
    source.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_port_means_this_machine() {
        for port in ["25000", ":25000", "http://25000/", " 25000\r"] {
            assert_eq!(base("--addr", port).unwrap(), "http://127.0.0.1:25000");
        }
        assert!(base("--addr", "250000").is_err());
    }

    #[test]
    fn names_stay_in_their_segment_of_a_path() {
        assert_eq!(segment("us-east"), "us-east");
        assert_eq!(segment("a/b c"), "a%2Fb%20c");
        let url =
            reqwest::Url::parse(&format!("http://h/v1/regions/{}", segment("x/../../policies"))).unwrap();
        assert!(url.path().starts_with("/v1/regions/x"), "{url}");
    }

    #[test]
    fn detail_falls_back_to_title_and_body() {
        assert_eq!(
            detail(r#"{"title":"Not Found","detail":"there is nothing here"}"#),
            "there is nothing here"
        );
        assert_eq!(detail(r#"{"title":"Not Found"}"#), "Not Found");
        assert_eq!(detail("bad gateway\n"), "bad gateway");
    }

    #[test]
    fn a_ca_file_needs_a_certificate() {
        let file = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/config/region.yaml"));
        let error = http_client(Some(file)).unwrap_err().to_string();
        assert!(
            error.ends_with("config/region.yaml: has no certificate; name a PEM file with the authority's"),
            "{error}"
        );
        let error = http_client(Some(Path::new("nowhere.pem"))).unwrap_err().to_string();
        assert!(error.starts_with("nowhere.pem: cannot read it: "), "{error}");
    }
}
