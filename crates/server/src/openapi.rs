//! Assembles an OpenAPI 3.1 document. Each listener has its own, because it serves other paths.
//!
//! schemars derives the schemas from the types that the handlers read and write, and takes their doc comments
//! as descriptions. It knows which fields serde always writes, even if readers have a default for them.

mod plain;

use super::problem::{Problem, ProblemBody};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Value, json};

pub const PATH: &str = "/v1/openapi.json";
pub const JSON: &str = "application/json";

/// An OpenAPI document that is being built.
pub struct Document {
    root: Value,
    schemas: Schemas,
}

/// Separate schemas for requests and answers: a field with a default is optional in a request, but always
/// present in an answer.
struct Schemas {
    requests: SchemaGenerator,
    answers: SchemaGenerator,
}

/// Adds parameters, a request body and responses to one OpenAPI operation: one method of one path.
pub struct OperationBuilder<'d> {
    fields: &'d mut Value,
    schemas: &'d mut Schemas,
}

impl Document {
    /// Starts a document. `tokens` has the name and description of each bearer token that its operations
    /// accept.
    pub fn new(title: &str, description: &str, tokens: &[(&str, &str)]) -> Self {
        let mut root = json!({
            "openapi": "3.1.0",
            "info": {
                "title": title,
                "description": description,
                "version": env!("CARGO_PKG_VERSION"),
                "license": { "name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE") },
            },
            "servers": [{ "url": "/" }],
            "security": [{}],
        });
        for &(name, description) in tokens {
            root["components"]["securitySchemes"][name] =
                json!({ "type": "http", "scheme": "bearer", "description": description });
            push(&mut root["security"], json!({ name: [] }));
        }
        let settings = SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = "/components/schemas".into())
            .with_transform(RecursiveTransform(describe_as_json));
        let answers = settings.clone().for_serialize();
        let answers =
            answers.with_transform(RecursiveTransform(|schema: &mut Schema| drop(schema.remove("default"))));
        Self { root, schemas: Schemas { requests: settings.into(), answers: answers.into() } }
    }

    /// Adds the operation for a `request` such as `GET /v1/state`.
    pub fn operation(&mut self, request: &str, id: &str, summary: &str) -> OperationBuilder<'_> {
        let (method, path) = request.split_once(' ').unwrap_or_default();
        let fields = &mut self.root["paths"][path][method.to_lowercase()];
        *fields = json!({ "operationId": id, "summary": summary });
        OperationBuilder { fields, schemas: &mut self.schemas }
    }

    pub fn into_json(self) -> String {
        let Self { mut root, schemas: Schemas { mut requests, mut answers } } = self;
        let mut schemas = requests.take_definitions(true);
        schemas.extend(answers.take_definitions(true));
        root["components"]["schemas"] = schemas.into();
        plain::simplify(&mut root);
        format!("{root:#}\n")
    }
}

impl OperationBuilder<'_> {
    /// Sets any field of the operation, such as `tags`, for which the builder has no method.
    pub fn with(self, field: &str, value: Value) -> Self {
        self.fields[field] = value;
        self
    }

    /// Adds a parameter. `place` is `path`, `query` or `header`. A query parameter with an object schema
    /// stands for all parameters that are not listed by name.
    pub fn parameter(self, (place, name): (&str, &str), schema: Value, description: &str) -> Self {
        let parameter = json!({
            "in": place,
            "name": name,
            "required": place == "path",
            "schema": schema,
            "description": description,
        });
        push(&mut self.fields["parameters"], parameter);
        self
    }

    /// Sets the request body to JSON with the schema of `T`.
    pub fn takes<T: JsonSchema>(self, example: Value) -> Self {
        let schema = self.schemas.requests.subschema_for::<T>();
        self.takes_as((JSON, schema.into()), example)
    }

    /// Sets the request body to an object whose only field, `name`, is a list of up to `most` items of type
    /// `T`.
    pub fn takes_list<T: JsonSchema>(self, name: &str, most: usize, example_item: &Value) -> Self {
        let items = self.schemas.requests.subschema_for::<T>();
        let schema = json!({
            "type": "object",
            "properties": { name: { "type": "array", "items": items, "maxItems": most } },
            "required": [name],
            "additionalProperties": false,
        });
        self.takes_as((JSON, schema), json!({ name: [example_item] }))
    }

    /// Restricts the request body to values that do not fit the schema `refused`. Unlike [`Self::narrowed`],
    /// this keeps the name of the body's type in generated clients.
    pub fn refuses(self, refused: Value) -> Self {
        self.fields["requestBody"]["content"][JSON]["schema"]["not"] = refused;
        self
    }

    /// Restricts the request body to values that also fit the schema `narrower`.
    pub fn narrowed(self, narrower: Value) -> Self {
        let schema = &mut self.fields["requestBody"]["content"][JSON]["schema"];
        *schema = json!({ "allOf": [schema.take(), narrower] });
        self
    }

    /// Sets the request body, with the media type `kind`.
    pub fn takes_as(self, (kind, schema): (&str, Value), example: Value) -> Self {
        let content = json!({ kind: { "schema": schema, "example": example } });
        self.with("requestBody", json!({ "required": true, "content": content }))
    }

    /// Adds a JSON response with the schema of `T`.
    pub fn answers<T: JsonSchema>(self, status: u16, description: &str) -> Self {
        let schema = self.schemas.answers.subschema_for::<T>();
        self.answers_as(status, description, (JSON, schema.into()))
    }

    pub fn answers_text(self, kind: &str, description: &str) -> Self {
        self.answers_as(200, description, (kind, json!({ "type": "string" })))
    }

    /// Adds an `application/problem+json` response for each pair of status and description.
    pub fn fails(self, problems: &[(u16, &str)]) -> Self {
        let schema: Value = self.schemas.answers.subschema_for::<ProblemBody<'_>>().into();
        problems.iter().fold(self, |operation, &(status, description)| {
            operation.answers_as(status, description, (Problem::CONTENT_TYPE, schema.clone()))
        })
    }

    /// Adds a response body of the media type `kind`. One status may have several media types, and keeps the
    /// description that was given first.
    pub fn answers_as(self, status: u16, description: &str, (kind, schema): (&str, Value)) -> Self {
        let operation = self.answers_empty(status, description);
        operation.fields["responses"][status.to_string()]["content"][kind] = json!({ "schema": schema });
        operation
    }

    pub fn answers_empty(self, status: u16, description: &str) -> Self {
        let answer = &mut self.fields["responses"][status.to_string()];
        if answer.is_null() {
            *answer = json!({ "description": description });
        }
        self
    }

    /// Adds a header that the response with this `status` may have. `kind` is the JSON type of its value.
    pub fn sends(self, status: u16, (name, kind): (&str, &str), description: &str) -> Self {
        self.fields["responses"][status.to_string()]["headers"][name] =
            json!({ "schema": { "type": kind }, "description": description });
        self
    }
}

fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = json!([item]),
    }
}

/// Rewrites a schema's description, which comes from a Rust doc comment, in JSON's terms: `None` becomes
/// `null`, and links become plain names.
fn describe_as_json(schema: &mut Schema) {
    let Some(Value::String(text)) = schema.get_mut("description") else { return };
    let paragraphs: Vec<String> = text.split("\n\n").map(|lines| lines.replace('\n', " ")).collect();
    let in_json = [("`None`", "`null`"), ("Self::", ""), ("::", "."), ("[`", "`"), ("`]", "`")];
    *text = in_json.iter().fold(paragraphs.join("\n\n"), |text, (rust, json)| text.replace(rust, json));
}
