//! A policy in other modes and with other settings, as far as the daemon's reader accepts them.

use quorate_config::{policies, print};
use quorate_quota::policy::{Mode, Policy};
use std::path::Path;

/// Names the policy of the file.
pub const AS_WRITTEN: &str = "as-written";
/// Each joins some of the [`PARTS`].
pub const NAMES: [&str; 8] = [
    "strict",
    "strict+keep",
    "approximate",
    "approximate+keep",
    "approximate+local",
    "approximate+local+count",
    "split",
    "split+count",
];
/// The lines of YAML that each part of a name stands for.
pub const PARTS: [(&str, &[&str]); 6] = [
    ("strict", &["mode: strict"]),
    ("approximate", &["mode: approximate", "max_overshoot: 10%"]),
    ("split", &["mode: split"]),
    ("keep", &["on_partition: keep"]),
    ("local", &["on_partition: local"]),
    ("count", &["on_store_failure: allow_and_count"]),
];

#[derive(Clone, Debug)]
pub struct Variant {
    pub name: &'static str,
    pub is_as_written: bool,
    pub policy: Policy,
    /// A policy file with it, and with the credit that its `then` names.
    pub yaml: String,
}

impl Variant {
    /// Whether it is rehearsed unasked. `strict+keep` shows what `keep` does for a policy without overshoot.
    pub fn is_usual(&self, written: &Policy) -> bool {
        self.name != "approximate+keep" || matches!(written.mode, Mode::Approximate { .. })
    }
}

/// The variants of one of a `file`'s policies. Exactly one is the policy as written.
pub fn of(written: &Policy, file: &[Policy]) -> Vec<Variant> {
    let credit = file.iter().find(|credit| Some(&credit.name) == written.then.as_ref());
    let named = |name, is_as_written, policy: Policy| {
        let yaml = print::policies(&Vec::from_iter([&policy].into_iter().chain(credit).cloned()));
        Variant { name, is_as_written, policy, yaml }
    };
    let explicit =
        |policy: &Policy| Policy { on_partition: Some(policy.effective_on_partition()), ..policy.clone() };
    let variant = |name| {
        let policy = rewritten((written, credit), name)?;
        let is_as_written = explicit(&policy) == explicit(written);
        Some(named(name, is_as_written, if is_as_written { written.clone() } else { policy }))
    };
    let mut all: Vec<Variant> = NAMES.into_iter().filter_map(variant).collect();
    if !all.iter().any(|variant| variant.is_as_written) {
        all.insert(0, named(AS_WRITTEN, true, written.clone()));
    }
    all
}

/// `None` if the daemon would refuse it.
fn rewritten((written, credit): (&Policy, Option<&Policy>), name: &str) -> Option<Policy> {
    let has = |part: &str| name.split('+').any(|own| own == part);
    let mut replaced = vec!["mode:", "max_overshoot:", "on_partition:", "on_store_failure:"];
    let mut added: Vec<&str> =
        PARTS.iter().filter(|(part, _)| has(part)).flat_map(|(_, lines)| *lines).copied().collect();
    if has("split") {
        replaced.extend(["reserve:", "wait:"]);
    } else if !has("keep") && !has("local") {
        added.push("on_partition: reserve");
    }
    let text = print::policies(std::slice::from_ref(written));
    let kept = text.lines().filter(|line| !replaced.iter().any(|key| line.trim_start().starts_with(key)));
    let text = format!("{}\n    {}\n", Vec::from_iter(kept).join("\n"), added.join("\n    "));
    let text = credit.iter().fold(text, |text, credit| format!("{text}  - {}\n", print::policy(credit)));
    let mut policy = policies::parse(Path::new(name), &text, None).ok()?.into_iter().next()?;
    if let (Mode::Approximate { .. }, Mode::Approximate { .. }) = (written.mode, policy.mode) {
        policy.mode = written.mode;
    }
    Some(policy)
}
