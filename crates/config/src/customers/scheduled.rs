//! Reads the scheduled changes in a customer's JSON: the times `at` and `until`, and the list `scheduled` of
//! an import.
//!
//! A customer's *terms* are its plan, billing date, suspension and own limits. A *running* change has begun
//! and will be reverted. A *row* is one customer in an import file.

use super::{FieldError, at, fault, in_zone, patched, to_json};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{
    Catalogue, CustomerTerms, SCHEDULED_MAX, Scheduled, ScheduledChange, Setting,
};
use serde_json::{Map, Value, json};

/// The value of `at` or `until` that stands for the end of the customer's billing period.
const PERIOD_END: &str = "period-end";
/// The fields allowed in an entry of `scheduled`. An import reads only the first five.
const ENTRY_FIELDS: &[&str] = &["at", "until", "set", "before", "period_end", "id", "change", "by", "reason"];

/// A customer's current terms and its scheduled changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TermsAndSchedule {
    pub terms: CustomerTerms,
    pub scheduled: Scheduled,
}

/// How a customer's JSON applies to the existing customer and its scheduled changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Sets each field in the JSON, and overrules that field's scheduled changes even if its value stays.
    Patch,
    /// The JSON is the whole customer. Only a field whose value changes overrules its scheduled changes.
    Replace,
    /// The JSON is one customer in a file that may be imported repeatedly. A field counts as unchanged also
    /// if it has the value to which a temporary change will revert. The list `scheduled` replaces the
    /// scheduled changes.
    Import,
}

/// Reads JSON that changes one customer, at once or on a schedule.
pub struct Reader<'a> {
    pub name: &'a str,
    /// The customer before the change. `None` if it is not registered.
    pub before: Option<&'a TermsAndSchedule>,
    pub catalogue: &'a Catalogue,
    /// The cluster time.
    pub now: Micros,
    /// Returns the end of the billing period that contains a time, assuming that the customer has the given
    /// terms from now.
    pub period_end: &'a dyn Fn(&CustomerTerms, Micros) -> Option<Micros>,
}

/// Whether the meaning of this JSON may depend on the time.
#[must_use]
pub fn has_dates(fields: &Value) -> bool {
    ["at", "until", "scheduled"].iter().any(|key| !fields[key].is_null())
}

impl Reader<'_> {
    /// The customer that results from [applying](patched) the JSON `fields` to the terms `base`.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn read(
        &self,
        base: CustomerTerms,
        fields: &Value,
        intent: Intent,
    ) -> Result<TermsAndSchedule, FieldError> {
        let mut undated = fields.clone();
        undated
            .as_object_mut()
            .into_iter()
            .for_each(|all| all.retain(|key, _| key != "at" && key != "until"));
        let wanted = self.patched(base, &undated)?;
        let mut next = self.before.cloned().unwrap_or_default();
        let is_dated = !(fields["at"].is_null() && fields["until"].is_null());
        if is_dated {
            let change = self.dated(fields, &next.terms, &wanted)?;
            next.scheduled.add(change, &mut next.terms);
        } else if intent == Intent::Import && !fields["scheduled"].is_null() {
            next = self.imported(&undated, &wanted)?;
        } else {
            // A client may send back a whole response, which has `scheduled`. That names every field, so
            // there only changed values count.
            let is_named = intent == Intent::Patch && fields["scheduled"].is_null();
            let mut settings =
                wanted.settings(&next.terms, &if is_named { named(fields) } else { Vec::new() });
            if intent == Intent::Import {
                let lasting = next.scheduled.lasting(&next.terms);
                settings.retain(|setting| *setting != setting.value_in(&lasting));
            }
            settings.iter().for_each(|setting| setting.apply(&mut next.terms));
            next.scheduled.overrule(&settings);
        }
        if next.scheduled.changes().len() > SCHEDULED_MAX {
            let key = if fields["at"].is_null() { "until" } else { "at" };
            let problem = format!("would give the customer more than {SCHEDULED_MAX} scheduled changes");
            return Err(fault(&[key], problem, "cancel one with `quorate customers cancel`"));
        }
        Ok(next)
    }

    fn patched(&self, base: CustomerTerms, fields: &Value) -> Result<CustomerTerms, FieldError> {
        patched((self.name, self.before.map(|before| &before.terms)), base, fields, self.catalogue)
    }

    /// The change from the `present` terms to the `wanted` ones, with the dates in its `fields`.
    fn dated(
        &self,
        fields: &Value,
        present: &CustomerTerms,
        wanted: &CustomerTerms,
    ) -> Result<ScheduledChange, FieldError> {
        let time = |key: &str, terms: &CustomerTerms, after: Micros| {
            if fields[key] != PERIOD_END {
                let hint = "write one such as 2026-03-17 or 2026-03-17T09:00:00+01:00, or period-end";
                let unknown = |_| fault(&[key], "is no time", hint);
                return self.time(fields, key).map_err(unknown);
            }
            let problem = "names no time: no policy with a `customer_key` has fixed windows";
            (self.period_end)(terms, after).map(Some).ok_or_else(|| fault(&[key], problem, "write a date"))
        };
        let at = time("at", present, self.now)?;
        let until = time("until", if at.is_some() { present } else { wanted }, at.unwrap_or(self.now))?;
        let first = if at.is_some() { "at" } else { "until" };
        if at.or(until) <= Some(self.now) {
            let shown = jiff::Timestamp::from_second(self.now.ceil_seconds()).unwrap_or_default();
            return Err(fault(&[first], "has passed", format!("write a time after {shown}")));
        }
        let (settings, awaits_period_end) =
            (wanted.settings(present, &named(fields)), fields[first] == PERIOD_END);
        checked(ScheduledChange { id: 0, at, until, awaits_period_end, settings }, first)
    }

    fn time(&self, fields: &Value, key: &str) -> Result<Option<Micros>, FieldError> {
        match &fields[key] {
            Value::Null => Ok(None),
            Value::String(text) => in_zone(text, self.catalogue).map(Some).map_err(at(&[key])),
            _ => Err(fault(&[key], "is no text", "write a time in quotes, such as \"2026-03-17\"")),
        }
    }

    /// Reads an imported customer that has `scheduled`. `shown` is the terms that its other `fields` give.
    /// Applies the changes that have become due since the customer was exported.
    fn imported(&self, fields: &Value, shown: &CustomerTerms) -> Result<TermsAndSchedule, FieldError> {
        let entries = fields["scheduled"].as_array().filter(|entries| entries.len() <= SCHEDULED_MAX);
        let entries = entries.ok_or_else(|| {
            let problem = format!("is no list of up to {SCHEDULED_MAX} changes");
            fault(&["scheduled"], problem, "write it as `quorate customers list --json` does")
        })?;
        let lasting = self.before.map(|before| before.scheduled.lasting(&before.terms));
        let mut terms = self.patched(lasting.unwrap_or_default(), fields)?;
        let mut changes = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            let (change, before) = self.entry(entry).map_err(within(&["scheduled", &index.to_string()]))?;
            // The imported fields include the values of temporary changes. Revert them, unless somebody has
            // edited that field in the file.
            let is_shown = |hidden: &&Setting| change.settings.contains(&hidden.value_in(shown));
            before.iter().filter(is_shown).for_each(|hidden| hidden.apply(&mut terms));
            changes.push(change);
        }
        let mut scheduled = Scheduled::of(changes, &mut terms);
        while scheduled.step(&mut terms, self.now).is_some() {}
        self.before.into_iter().for_each(|before| scheduled.recognize(&before.scheduled));
        Ok(TermsAndSchedule { terms, scheduled })
    }

    /// Reads an entry of `scheduled`. Returns the change, and the previous settings that it temporarily
    /// overrides.
    fn entry(&self, entry: &Value) -> Result<(ScheduledChange, Vec<Setting>), FieldError> {
        let example = r#"write one such as {"at": "2026-04-01", "set": {"plan": "pro"}}"#;
        let keys = entry.as_object().ok_or_else(|| fault(&[], "is no object", example))?.keys();
        if let Some(other) = keys.into_iter().find(|key| !ENTRY_FIELDS.contains(&key.as_str())) {
            return Err(fault(&[other], "is no field of a scheduled change", example));
        }
        // A limit that is scheduled already may outlive its policy, like one that is in force.
        let known = self.before.map(TermsAndSchedule::with_all_limits);
        let settings = |key: &str| {
            let Some(fields) = entry.get(key).filter(|fields| !fields.is_null()) else {
                return Ok(Vec::new());
            };
            let terms =
                patched((self.name, known.as_ref()), CustomerTerms::default(), fields, self.catalogue);
            terms.map(|terms| terms.settings(&terms, &named(fields))).map_err(within(&[key]))
        };
        let (at, until) = (self.time(entry, "at")?, self.time(entry, "until")?);
        if at.or(until).is_none() {
            return Err(fault(&[], "has neither `at` nor `until`", example));
        }
        let awaits_period_end = entry["period_end"] == true;
        let change = ScheduledChange { id: 0, at, until, awaits_period_end, settings: settings("set")? };
        Ok((checked(change, "set")?, settings("before")?))
    }
}

impl TermsAndSchedule {
    /// The terms, with every own limit that the customer has or is scheduled to get.
    fn with_all_limits(&self) -> CustomerTerms {
        let settings = self.scheduled.changes().iter().flat_map(|change| &change.settings);
        let coming = settings.filter_map(|setting| match setting {
            Setting::Limit(policy, Some(amount)) => Some((policy.clone(), *amount)),
            _ => None,
        });
        let lasting = self.scheduled.lasting(&self.terms).limits.into_vec();
        CustomerTerms { limits: lasting.into_iter().chain(coming).collect(), ..CustomerTerms::default() }
    }
}

/// Refuses a change that ends before it begins, or that sets nothing. The latter error names the field `key`.
fn checked(change: ScheduledChange, key: &str) -> Result<ScheduledChange, FieldError> {
    if change.until.is_some() && change.until <= change.at {
        return Err(fault(&["until"], "is not after `at`", "write a later time"));
    }
    if change.settings.is_empty() {
        return Err(fault(
            &[key],
            "has nothing to change",
            "give a plan, an anchor, a limit or a suspension",
        ));
    }
    Ok(change)
}

/// Prefixes an error's field path with `path`.
fn within<'a>(path: &'a [&str]) -> impl FnOnce(FieldError) -> FieldError + 'a {
    |fault| FieldError { path: path.iter().map(ToString::to_string).chain(fault.path).collect(), ..fault }
}

/// A setting for each field that this JSON names. Only the fields matter, not the settings' values.
fn named(fields: &Value) -> Vec<Setting> {
    let plain = [
        ("plan", Setting::Plan(None)),
        ("anchor", Setting::Anchor(None)),
        ("suspended", Setting::Suspended(false)),
    ];
    let plain = plain.into_iter().filter(|(key, _)| fields.get(key).is_some()).map(|(_, field)| field);
    let limits = fields["limits"].as_object().into_iter().flat_map(Map::keys);
    plain.chain(limits.map(|policy| Setting::Limit(policy.as_str().into(), None))).collect()
}

/// The `settings` as JSON that [`patched`] reads. `time` formats the anchor.
#[must_use]
pub fn settings_to_json(settings: &[Setting], time: impl Fn(Micros) -> String) -> Value {
    let mut fields = json!({});
    for setting in settings {
        match setting {
            Setting::Plan(plan) => fields["plan"] = plan.as_deref().into(),
            Setting::Anchor(anchor) => fields["anchor"] = anchor.map(&time).into(),
            Setting::Suspended(is_suspended) => fields["suspended"] = (*is_suspended).into(),
            Setting::Limit(policy, amount) => fields["limits"][&**policy] = amount.map(to_json).into(),
        }
    }
    fields
}

#[cfg(test)]
mod tests;
