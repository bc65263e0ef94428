//! The API's own description, in the words of `OpenAPI` 3.1: what `quorate openapi` prints and `GET /v1/openapi.json`
//! answers.
//!
//! It is made of what the door works with: its routes (`routes`), the names that requests may have (`names`), and the
//! very types whose JSON it reads and writes. By hand stands here only what a request may be answered with; the door's
//! tests hold every answer that they get against it (`http/tests/openapi.rs`).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::StatusCode;
use quorate_model::records::{ATTRIBUTES_MAX, NAME_BYTES_MAX};
use quorate_model::row::FAMILY_BYTES_MAX;
use quorate_protocol::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, TABLE_BYTES_MAX};
use quorate_protocol::wire::FailureCode;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::error::{Code, Wrapped};
use crate::parameter_names;
use crate::parameter_names::{Name, Query, Values};
use crate::reply::{EXPIRES, OCTETS, VERSIONS, VersionsJson, WrittenJson};
use crate::response::{CONTEXT, JSON, WRITE_ID};
use crate::routes::Route;
use crate::routes::batch::{DoneJson, Operation as BatchOperation};
use crate::routes::keys::KeysJson;
use crate::routes::range::PageJson;
use crate::routes::record::RecordJson;
use crate::routes::row::{CellsJson, DeletedJson};
use crate::routes::set::ValuesJson;
use crate::routes::status::StatusJson;

/// What the API is, for who reads only this.
const ABOUT: &str = "\
Items are addressed by a table, a key and, where a key has many items, a sort key. A read hands out a context; a write \
that hands it in replaces what that read has shown. A write without one replaces what a quorum shows. Two writes that \
race leave two versions, side by side.

The parts of a path are bytes, percent-encoded: a slash within a key is %2F. A name that a query does not know is \
refused. Where a bearer token is asked for is up to the node's configuration ([http.data]); elsewhere a client \
certificate of the cluster, or being on the same machine, is enough.";

/// The whole description, as JSON for people.
#[must_use]
pub fn page() -> &'static str {
    static PAGE: LazyLock<String> = LazyLock::new(|| {
        let mut text = serde_json::to_string_pretty(&Page::new()).expect("text keys and no floats");
        text.push('\n');
        text
    });
    &PAGE
}

/// The description, its parts in the order in which they are read.
#[derive(Serialize)]
struct Page {
    openapi: &'static str,
    info: Json,
    paths: BTreeMap<&'static str, BTreeMap<String, Json>>,
    components: Json,
}

impl Page {
    fn new() -> Self {
        let mut schemas = Schemas::new();
        let mut paths = BTreeMap::new();
        for route in Route::ALL {
            for path in route.paths() {
                let of = |method: &str| {
                    (method.to_ascii_lowercase(), Operation::of(route, path, method, &mut schemas).told(path, method))
                };
                paths.insert(*path, route.methods().split(", ").map(of).collect());
            }
        }
        let definitions = schemas.definitions::<Wrapped>();
        Self {
            openapi: "3.1.0",
            info: json!({
                "title": "Quorate",
                "version": env!("CARGO_PKG_VERSION"),
                "description": ABOUT,
                "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            }),
            paths,
            components: json!({
                "schemas": definitions,
                "responses": {"Refusal": {
                    "description": "What was wrong, and the way out",
                    "content": {JSON: {"schema": {"$ref": "#/components/schemas/Error"}}},
                }},
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            }),
        }
    }
}

/// The schemas of what the door reads, and of what it writes.
struct Schemas {
    read: SchemaGenerator,
    written: SchemaGenerator,
}

impl Schemas {
    fn new() -> Self {
        let settings = || {
            SchemaSettings::draft2020_12().with(|settings| {
                settings.definitions_path = "/components/schemas".into();
                settings.meta_schema = None;
            })
        };
        Self {
            read: settings().for_deserialize().into_generator(),
            written: settings().for_serialize().into_generator(),
        }
    }

    /// An answer in JSON.
    fn answer<T: JsonSchema>(&mut self) -> Vec<(&'static str, Json)> {
        vec![(JSON, self.written.subschema_for::<T>().to_value())]
    }

    /// All that was named, and what every refusal is.
    fn definitions<Refused: JsonSchema>(mut self) -> Json {
        self.written.subschema_for::<Refused>();
        let mut all = self.read.take_definitions(true);
        all.extend(self.written.take_definitions(true));
        all.into()
    }
}

/// What a method does on a route.
#[derive(Default)]
struct Operation {
    summary: &'static str,
    query: Option<&'static Query>,
    headers: &'static [Name],
    body: Option<Json>,
    answers: Vec<Answer>,
    refusals: Vec<Code>,
    /// Whether it is closed to strangers.
    is_data: bool,
}

/// How it may end well.
struct Answer {
    status: StatusCode,
    means: &'static str,
    content: Vec<(&'static str, Json)>,
    headers: &'static [&'static str],
}

impl Answer {
    fn ok(means: &'static str, content: Vec<(&'static str, Json)>, headers: &'static [&'static str]) -> Self {
        Self { status: StatusCode::OK, means, content, headers }
    }
}

/// What anybody may be told, wherever they go: the guard's words, and those of the memory for headers.
const ANYWHERE: [Code; 4] = [
    Code::Failed(FailureCode::BadInput),
    Code::Failed(FailureCode::NotAllowed),
    Code::Failed(FailureCode::Overloaded),
    Code::HeadersTooLarge,
];

/// What a request for data may be told besides: all that shards can say, but `never`.
fn of_data(never: &[FailureCode], own: &[Code]) -> Vec<Code> {
    let said = FailureCode::ALL.into_iter().filter(|code| !never.contains(code)).map(Code::Failed);
    said.chain([Code::HeadersTooLarge, Code::NotAuthenticated(""), Code::Internal]).chain(own.iter().copied()).collect()
}

/// Only a write needs room, or has an id that may be another one's.
const NEVER_OF_READS: &[FailureCode] = &[FailureCode::Conflict, FailureCode::DiskFull];

impl Operation {
    fn of(route: Route, path: &str, method: &str, schemas: &mut Schemas) -> Self {
        match (route, method) {
            (Route::Items, "PUT") => Self {
                summary: "Write an item",
                body: Some(json!({OCTETS: {"schema": {"type": "string", "format": "binary"}}})),
                ..Self::write(schemas)
            },
            (Route::Items, "DELETE") => {
                Self { summary: "Delete an item", query: Some(&parameter_names::DELETE), ..Self::write(schemas) }
            }
            (Route::Items, _) => Self::read(schemas),
            (Route::Range, _) => Self {
                summary: "Read the items of a key, by their sort keys",
                query: Some(&parameter_names::RANGE),
                ..Self::told_in_json(
                    "A page. It may be empty and not the end: only a `next` of null is.",
                    schemas.answer::<PageJson>(),
                    of_data(NEVER_OF_READS, &[]),
                )
            },
            (Route::Keys, _) => Self {
                summary: "List the keys of a table, in the order of their hashes",
                query: Some(&parameter_names::KEYS),
                ..Self::told_in_json(
                    "A page. It may be short and not the end: only a `next` of null is.",
                    schemas.answer::<KeysJson>(),
                    of_data(NEVER_OF_READS, &[]),
                )
            },
            (Route::Values, method) => Self::of_values(method, schemas),
            (Route::Record, "GET" | "HEAD") => Self {
                summary: "Read the attributes of a record",
                query: Some(&parameter_names::READ),
                ..Self::told_in_json(
                    "Its attributes, merged from all that was written at once.",
                    schemas.answer::<RecordJson>(),
                    // A conflict is an item that is no record.
                    of_data(&[FailureCode::DiskFull], &[Code::NotFound]),
                )
            },
            (Route::Record, method) => Self {
                summary: match method {
                    "PUT" => "Write a record as a whole: it has these attributes from then on, and no others",
                    _ => "Change attributes of a record; null takes one away, and what is not named stays",
                },
                query: Some(&parameter_names::CHANGE),
                headers: parameter_names::MODEL_HEADERS,
                body: Some(json!({JSON: {"schema": of_attributes(method == "PATCH")}})),
                ..Self::write(schemas)
            },
            (Route::Row | Route::Cell, "DELETE") => Self {
                summary: "Delete cells with all their versions",
                query: Some(&parameter_names::DELETE),
                ..Self::told_in_json("How many there were.", schemas.answer::<DeletedJson>(), of_data(&[], &[]))
            },
            (Route::Cell, "PUT") => Self {
                summary: "Write a cell",
                query: Some(&parameter_names::CELL_WRITE),
                headers: parameter_names::MODEL_HEADERS,
                body: Some(json!({OCTETS: {"schema": {"type": "string", "format": "binary"}}})),
                ..Self::write(schemas)
            },
            (Route::Row | Route::Cell, _) => Self {
                summary: "Read cells, by family and column, the newest first",
                query: Some(match route {
                    Route::Cell => &parameter_names::CELL,
                    _ if path.contains("{family}") => &parameter_names::FAMILY,
                    _ => &parameter_names::ROW,
                }),
                ..Self::told_in_json(
                    "A page. A row without cells is an empty one.",
                    schemas.answer::<CellsJson>(),
                    of_data(NEVER_OF_READS, &[]),
                )
            },
            (Route::Batch, _) => Self {
                summary: "Carry out up to 100 reads and writes, each by itself",
                query: Some(&parameter_names::BATCH),
                body: Some(json!({JSON: {"schema": schemas.read.subschema_for::<Vec<BatchOperation<'_>>>()}})),
                ..Self::told_in_json(
                    "An answer for each, in their order.",
                    schemas.answer::<Vec<DoneJson>>(),
                    of_data(&[], &[Code::BodyTimedOut]),
                )
            },
            (Route::Status, _) => Self::look("The cluster as this node sees it", schemas.answer::<StatusJson>()),
            (Route::Description, _) => Self::look("This description", vec![(JSON, json!({"type": "object"}))]),
            (Route::Health, _) => Self::look("Whether the process answers", text()),
            (Route::Metrics, _) => Self::look("The node's numbers, in Prometheus' text format", text()),
            (Route::Readiness, _) => {
                let look = Self::look("Whether the node should be sent requests", text());
                Self { refusals: [&look.refusals[..], &[Code::NotReady]].concat(), ..look }
            }
        }
    }

    fn of_values(method: &str, schemas: &mut Schemas) -> Self {
        match method {
            "POST" => Self {
                summary: "Add a value to those of a key, or remove it",
                query: Some(&parameter_names::VALUE_WRITE),
                headers: parameter_names::MODEL_HEADERS,
                body: Some(json!({OCTETS: {"schema": {"type": "string", "format": "binary"}}})),
                ..Self::write(schemas)
            },
            _ => Self {
                summary: "Read the values of a key, in their order",
                query: Some(&parameter_names::VALUES),
                ..Self::told_in_json(
                    "A page. It may be empty and not the end: only a `next` of null is.",
                    schemas.answer::<ValuesJson>(),
                    of_data(NEVER_OF_READS, &[]),
                )
            },
        }
    }

    /// A request for data that has its answer in JSON.
    fn told_in_json(answer: &'static str, content: Vec<(&'static str, Json)>, refusals: Vec<Code>) -> Self {
        Self { answers: vec![Answer::ok(answer, content, &[])], refusals, is_data: true, ..Self::default() }
    }

    fn look(summary: &'static str, content: Vec<(&'static str, Json)>) -> Self {
        Self { summary, answers: vec![Answer::ok("", content, &[])], refusals: ANYWHERE.to_vec(), ..Self::default() }
    }

    fn read(schemas: &mut Schemas) -> Self {
        let several = schemas.answer::<VersionsJson>();
        let one = [vec![(OCTETS, json!({"type": "string", "format": "binary"}))], several.clone()].concat();
        Self {
            summary: "Read an item",
            query: Some(&parameter_names::READ),
            answers: vec![
                Answer::ok(
                    "Its value; all its versions for who accepts only JSON.",
                    one,
                    &[CONTEXT, VERSIONS, EXPIRES],
                ),
                Answer {
                    status: StatusCode::MULTIPLE_CHOICES,
                    means: "It has several versions. Write a merged value with this context, and they are one again.",
                    content: several,
                    headers: &[CONTEXT, VERSIONS],
                },
            ],
            refusals: of_data(NEVER_OF_READS, &[Code::NotFound]),
            is_data: true,
            ..Self::default()
        }
    }

    fn write(schemas: &mut Schemas) -> Self {
        Self {
            query: Some(&parameter_names::WRITE),
            headers: parameter_names::WRITE_HEADERS,
            answers: vec![Answer::ok(
                "It is stored, and where.",
                schemas.answer::<WrittenJson>(),
                &[CONTEXT, WRITE_ID],
            )],
            refusals: of_data(&[], &[Code::BodyTimedOut]),
            is_data: true,
            ..Self::default()
        }
    }

    fn told(self, path: &str, method: &str) -> Json {
        let words = path.split(['/', '.']).filter(|word| !matches!(*word, "" | "v1"));
        let name = words.map(|word| word.trim_matches(['{', '}'])).collect::<Vec<_>>().join("_");
        let queried = self.query.iter().flat_map(|query| query.names).map(|name| parameter(name, "query"));
        let headers = self.headers.iter().map(|name| parameter(name, "header"));
        let mut told = json!({
            "operationId": format!("{}_{name}", method.to_ascii_lowercase()),
            "summary": self.summary,
            "parameters": parts_of(path).into_iter().chain(queried).chain(headers).collect::<Vec<_>>(),
            "responses": responses(&self.answers, &self.refusals, method == "HEAD"),
        });
        if let Some(content) = self.body {
            // No bytes are a value, too, and HTTP cannot tell them from no body.
            told["requestBody"] = json!({"required": content.get(OCTETS).is_none(), "content": content});
        }
        if self.is_data {
            told["security"] = json!([{}, {"token": []}]);
        }
        told
    }
}

/// Base64 with its padding, and nothing in the bits that stand for none.
const BASE64: &str = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

/// Attributes in a body.
fn of_attributes(may_be_null: bool) -> Json {
    let base64 = json!({
        "type": "object",
        "required": ["base64"],
        "properties": {"base64": {"type": "string", "pattern": BASE64}},
        "additionalProperties": false,
    });
    let mut values = vec![json!({"type": "string"}), base64];
    values.extend(may_be_null.then(|| json!({"type": "null"})));
    json!({
        "type": "object",
        "propertyNames": {"minLength": 1, "maxLength": NAME_BYTES_MAX},
        "additionalProperties": {"anyOf": values},
        "maxProperties": ATTRIBUTES_MAX,
    })
}

fn text() -> Vec<(&'static str, Json)> {
    vec![("text/plain", json!({"type": "string"}))]
}

/// All answers, by their status. A HEAD has them without their bodies.
fn responses(answers: &[Answer], refusals: &[Code], is_bare: bool) -> BTreeMap<String, Json> {
    let mut all = BTreeMap::new();
    for answer in answers {
        // Most values have no end.
        let header = |name: &&'static str| (*name, json!({"required": *name != EXPIRES, "schema": of_header(name)}));
        let headers = answer.headers.iter().map(header);
        let content = answer.content.iter().map(|(kind, schema)| (*kind, json!({"schema": schema})));
        let mut told = json!({"description": answer.means, "headers": headers.collect::<BTreeMap<_, _>>()});
        if !is_bare {
            told["content"] = json!(content.collect::<BTreeMap<_, _>>());
        }
        all.insert(answer.status.as_str().to_owned(), told);
    }
    let mut statuses: BTreeMap<StatusCode, Vec<&str>> = BTreeMap::new();
    for code in refusals {
        statuses.entry(code.status()).or_default().push(code.as_str());
    }
    for (status, codes) in statuses {
        let mut told = json!({"description": codes.join(", ")});
        if !is_bare {
            told["$ref"] = json!("#/components/responses/Refusal");
        }
        all.insert(status.as_str().to_owned(), told);
    }
    all
}

fn of_header(name: &str) -> Json {
    match name {
        VERSIONS => json!({"type": "integer", "minimum": 1}),
        EXPIRES => json!({"type": "string", "format": "date-time"}),
        WRITE_ID => schema_of(Values::WriteId),
        _ => schema_of(Values::Token),
    }
}

fn parameter(name: &Name, place: &str) -> Json {
    json!({"name": name.word, "in": place, "description": name.means, "schema": schema_of(name.values)})
}

/// Microseconds, or the form of RFC 3339 that ends with Z.
const TIME: &str = "^([0-9]{1,19}|[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\\.[0-9]{1,9})?Z)$";

fn schema_of(values: Values) -> Json {
    match values {
        Values::Number(least, most) => json!({"type": "integer", "minimum": least, "maximum": most}),
        Values::Millis(most) => json!({"type": "integer", "minimum": 1, "maximum": most}),
        Values::Word(words) => json!({"type": "string", "enum": words}),
        Values::Truth => json!({"type": "boolean"}),
        Values::Time => json!({"type": "string", "pattern": TIME}),
        Values::Bytes => json!({"type": "string", "maxLength": SORT_KEY_BYTES_MAX}),
        Values::Token => json!({"type": "string", "pattern": "^[A-Za-z0-9_-]+$"}),
        Values::WriteId => json!({"type": "string", "pattern": "^[0-9a-f]{32}$"}),
    }
}

/// The parts of a path that stand in braces.
fn parts_of(path: &str) -> Vec<Json> {
    let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let told = names.map(|name| {
        let schema = match name {
            "table" => json!({"type": "string", "pattern": format!("^[a-z0-9._-]{{1,{TABLE_BYTES_MAX}}}$")}),
            "family" => json!({"type": "string", "pattern": format!("^[a-z0-9_-]{{1,{FAMILY_BYTES_MAX}}}$")}),
            "key" => json!({"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX}),
            _ => json!({"type": "string", "minLength": 1, "maxLength": SORT_KEY_BYTES_MAX}),
        };
        json!({"name": name, "in": "path", "required": true, "schema": schema})
    });
    told.collect()
}
