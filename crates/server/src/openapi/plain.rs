//! Simplifies the schemas of an OpenAPI document for client generators, which mishandle unsigned integer
//! formats, `allOf` and `anyOf`.

use serde_json::{Map, Value};

/// Replaces the unsigned integer formats in a document's schemas, and flattens their `allOf` and `anyOf`
/// where possible.
pub fn simplify(document: &mut Value) {
    let original = document.clone();
    visit(document, &original);
}

fn visit(value: &mut Value, document: &Value) {
    if let Some(plain) = merge_all_of(value, document).or_else(|| merge_any_of(value, document)) {
        *value = plain;
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| visit(item, document)),
        Value::Object(fields) => {
            use_signed_formats(fields);
            fields.values_mut().for_each(|field| visit(field, document));
        }
        _ => {}
    }
}

/// Replaces unsigned integer formats with signed ones. Client generators treat a format that they do not know
/// as 32 bits.
fn use_signed_formats(schema: &mut Map<String, Value>) {
    let Some(Value::String(format)) = schema.get_mut("format") else { return };
    match format.as_str() {
        "uint8" | "uint16" => *format = "int32".into(),
        "uint" | "uint32" | "uint64" => *format = "int64".into(),
        _ => {}
    }
}

/// Merges an `allOf` of a reference and stricter keywords into one schema.
fn merge_all_of(schema: &Value, document: &Value) -> Option<Value> {
    let [base, stricter] = schema.get("allOf")?.as_array()?.as_slice() else { return None };
    let mut plain = resolve(base, document)?.clone();
    overlay(&mut plain, stricter);
    Some(plain)
}

/// Merges an `anyOf` of two objects into one. It has the fields of both, and requires those that both
/// require.
fn merge_any_of(schema: &Value, document: &Value) -> Option<Value> {
    let [first, second] = schema.get("anyOf")?.as_array()?.as_slice() else { return None };
    let (first, second) = (resolve(first, document)?, resolve(second, document)?);
    let mut required = first.get("required")?.as_array()?.clone();
    let also_required = second.get("required")?.as_array()?;
    required.retain(|name| also_required.contains(name));

    let mut plain = second.clone();
    overlay(&mut plain, first);
    overlay(&mut plain, schema);
    plain.as_object_mut()?.remove("anyOf");
    plain["required"] = required.into();
    Some(plain)
}

fn resolve<'d>(reference: &Value, document: &'d Value) -> Option<&'d Value> {
    document.pointer(reference.get("$ref")?.as_str()?.strip_prefix('#')?)
}

/// Merges `above` into `below`, recursively. Where both have a value, that of `above` wins.
fn overlay(below: &mut Value, above: &Value) {
    match (below, above) {
        (Value::Object(below), Value::Object(above)) => {
            for (name, value) in above {
                overlay(below.entry(name.as_str()).or_insert(Value::Null), value);
            }
        }
        (below, _) => below.clone_from(above),
    }
}
