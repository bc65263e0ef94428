//! The `OpenAPI` 3.1 description of the HTTP API, which `quorate openapi` prints and `GET /v1/openapi.json` returns.
//!
//! It is generated from the definitions that the handlers use: the route table (`routes`), the parameter tables
//! (`parameter_names`) and the JSON types. The possible responses of each operation are listed by hand, so the tests
//! validate every response that they receive against the description (`tests/openapi.rs`).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::StatusCode;
use quorate_model::records::{ATTRIBUTES_MAX, DEPTH_MAX, NAME_BYTES_MAX};
use quorate_model::row::{FAMILY_BYTES_MAX, VERSIONS_MAX};
use quorate_protocol::types::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, TABLE_BYTES_MAX, TTL_MAX};
use quorate_protocol::wire::FailureCode;
use quorate_report::tables::{SettingsJson, TableListJson};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::access::AccessRule;
use crate::error::{ErrorBody, ErrorCode};
use crate::parameter_names::{
    BATCH, BATCH_HEADERS, CELL, CELL_WRITE, DELETE, ESCAPED_PARAM, FAMILY, ITEM_POST, KEY_DELETE, KEYS, MODEL_HEADERS,
    ParamSpec, ParamType, QuerySpec, RANGE, READ, READ_HEADERS, RECORD_UPDATE, ROW, ROWS, SCAN, TABLE_READ,
    TABLE_UPDATE, TABLE_WRITE, TARGET_PARAM, TOUCH, VALUE_WRITE, VALUES, WATCH, WATCH_HEADERS, WRITE, WRITE_HEADERS,
};
use crate::reply::{EXPIRES, OCTET_STREAM, VERSIONS, VersionsJson, WriteResultJson};
use crate::response::{CONTEXT, ETAG, JSON, REQUEST_ID, WRITE_ID};
use crate::routes::Route;
use crate::routes::batch::{BatchResultJson, Operation as BatchOperation};
use crate::routes::bulk::DeleteProgressJson;
use crate::routes::range::PageJson;
use crate::routes::record::RecordJson;
use crate::routes::register::ResolutionJson;
use crate::routes::row::{CellsJson, DeleteResultJson};
use crate::routes::scan::{ItemsJson, KeysJson, RowsJson};
use crate::routes::set::ValuesJson;
use crate::routes::status::StatusJson;
use crate::routes::tables::TableProgressJson;
use crate::routes::touch::TouchResultJson;
use crate::routes::watch::{ChangeJson, CheckpointJson, EVENT_STREAM};

/// The introduction of the `OpenAPI` document, written for readers who have no other documentation.
const API_DESCRIPTION: &str = "An item is addressed by a table, a key and an optional sort key. A read returns a \
    causal context. A write that passes this context replaces exactly the versions that the read returned. A write \
    without a context replaces the versions that a quorum read finds. Concurrent writes are kept as siblings, unless \
    the table uses last-writer-wins.\n\nPath segments are percent-encoded bytes: write a slash within a key as %2F. \
    Generated clients should send `Accept: application/json`; without it, a read of one version returns raw bytes. \
    Unknown query parameters are rejected. Data requests need a bearer token or, over TLS, a client certificate of \
    the cluster. Its principal needs a grant on the table: read for GET and HEAD, and otherwise write, or \
    admin to change a table. Each operation of a batch is checked separately.\n\nA table whose name ends in .cas is \
    linearizable. Its items have a revision, which is their ETag, and support If-Match, If-None-Match and counters. A \
    write to it is applied (200), fails its condition (412), has an unknown outcome (504), or is not applied (any \
    other error). Such a table rejects sets, records, rows, r, w, quorum=sloppy and sibling=true. Any other request \
    for data with a precondition is rejected with status 400 and the code `unsupported`.\n\nA table whose name has \
    a number of stripes, such as pages~16 or pages~16.cas, is ordered: scans return its keys in byte order, and accept \
    `from` and `until`. The number is a power of two from 1 to 256.";

/// Returns the `OpenAPI` document as pretty-printed JSON.
#[must_use]
pub fn document() -> &'static str {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
        let mut text = serde_json::to_string_pretty(&OpenApiDocument::new())
            .expect("the document has only string keys and no floats");
        text.push('\n');
        text
    });
    &DOCUMENT
}

/// The root object of the `OpenAPI` document, with its fields in reading order.
#[derive(Serialize)]
struct OpenApiDocument {
    openapi: &'static str,
    info: Json,
    paths: BTreeMap<&'static str, BTreeMap<String, Json>>,
    components: Json,
}

impl OpenApiDocument {
    fn new() -> Self {
        let mut schemas = Schemas::new();
        let mut paths = BTreeMap::new();
        for route in Route::all() {
            for path in route.paths() {
                let operation = |method: &str| {
                    let spec = OperationSpec::for_route(route, path, method, &mut schemas);
                    (method.to_ascii_lowercase(), spec.into_json(route, path, method))
                };
                paths.insert(*path, route.methods().split(", ").map(operation).collect());
            }
        }
        let definitions = schemas.definitions::<ErrorBody>();
        Self {
            openapi: "3.1.0",
            info: json!({
                "title": "Quorate",
                "version": env!("CARGO_PKG_VERSION"),
                "description": API_DESCRIPTION,
                "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            }),
            paths,
            components: json!({
                "schemas": definitions,
                "responses": {"Error": {
                    "description": "The request failed. The message gives the cause and the remedy.",
                    "headers": {ETAG: {"schema": header_schema(ETAG)}, WRITE_ID: {"schema": header_schema(WRITE_ID)}},
                    "content": {JSON: {"schema": schema_ref("Error")}},
                }},
                // `openapi-generator` reports a `mutualTLS` scheme as an error.
                "securitySchemes": {"token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "From `quorate access token add`. Not needed with a TLS client certificate.",
                }},
            }),
        }
    }
}

/// The media types of a body, each with its schema.
type Content = Vec<(&'static str, Json)>;

/// The JSON Schema generators for request and response bodies.
struct Schemas {
    request: SchemaGenerator,
    response: SchemaGenerator,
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
            request: settings().for_deserialize().into_generator(),
            response: settings().for_serialize().into_generator(),
        }
    }

    /// Returns the media type and schema of a JSON response of type `T`.
    fn json_content<T: JsonSchema>(&mut self) -> Content {
        vec![(JSON, self.response.subschema_for::<T>().to_value())]
    }

    /// Returns the JSON schema definitions for the `OpenAPI` document: every type referenced so far, plus the error
    /// body `E`.
    fn definitions<E: JsonSchema>(mut self) -> Json {
        self.response.subschema_for::<E>();
        let mut all = self.request.take_definitions(true);
        all.extend(self.response.take_definitions(true));
        all.extend(handwritten_schemas().map(|(name, schema)| (name.to_owned(), schema)));
        all.into()
    }
}

/// The `OpenAPI` description of one method on one route.
#[derive(Default)]
struct OperationSpec {
    summary: &'static str,
    query: Option<&'static QuerySpec>,
    headers: &'static [ParamSpec],
    body: Option<Json>,
    successes: Vec<ResponseSpec>,
    errors: Vec<ErrorCode>,
}

/// The `OpenAPI` description of one successful response of an operation.
struct ResponseSpec {
    status: StatusCode,
    description: &'static str,
    content: Content,
    headers: &'static [&'static str],
}

/// The errors that any route can return. They come from the access checks and the header limits.
const COMMON_ERRORS: [ErrorCode; 5] = [
    ErrorCode::TargetRewritten,
    ErrorCode::Failed(FailureCode::BadInput),
    ErrorCode::Failed(FailureCode::NotAllowed),
    ErrorCode::Failed(FailureCode::Overloaded),
    ErrorCode::HeadersTooLarge,
];

/// The failures that only writes can have: a reused write ID and a full disk.
const WRITE_ONLY_FAILURES: &[FailureCode] = &[FailureCode::Conflict, FailureCode::DiskFull];

impl OperationSpec {
    fn for_route(route: Route, path: &str, method: &str, schemas: &mut Schemas) -> Self {
        let binary = json!({"type": "string", "format": "binary"});
        match (route, method) {
            (Route::Items, "PUT") => Self::item_write("Write an item", &WRITE, schemas).body(OCTET_STREAM, &binary),
            (Route::Items, "DELETE") => Self::item_write("Delete an item", &DELETE, schemas),
            (Route::Items, "POST") => Self::add_or_resolve(schemas),
            (Route::Items, "PATCH") => Self::write("Change only the expiry of an item or a record", &TOUCH)
                .headers(MODEL_HEADERS)
                .errors(&[ErrorCode::NotFound, ErrorCode::WriteIdOutOfRange])
                .returns(
                    "All values have the new expiry. The request needs ttl_ms or expires_at, and is safe to repeat.",
                    schemas.json_content::<TouchResultJson>(),
                ),
            (Route::Items, _) => Self::item_read(binary, schemas),
            (Route::Tables | Route::Table, _) | (Route::Range, "DELETE") => Self::for_tables(route, method, schemas),
            (Route::Range, _) => Self::read("Read the items of a key in sort key order", &RANGE).returns(
                "One page of items. It can be empty even if more follow; continue until `next` is null.",
                schemas.json_content::<PageJson>(),
            ),
            (Route::Keys, _) => Self::scan("List the keys of a table", &KEYS, schemas.json_content::<KeysJson>()),
            (Route::Scan, _) => {
                Self::scan("Read the items of a table with their values", &SCAN, schemas.json_content::<ItemsJson>())
            }
            (Route::Rows, _) => Self::scan("Read the rows of a table", &ROWS, schemas.json_content::<RowsJson>()),
            (Route::Watch, _) => Self::watch(schemas),
            (Route::Values, "POST") => Self::value_write("Add a value to a set, or remove one", &VALUE_WRITE, schemas)
                .body(OCTET_STREAM, &binary),
            (Route::Values, _) => Self::read("Read the values of a set in sorted order", &VALUES).returns(
                "One page of values. It can be empty even if more follow; continue until `next` is null.",
                schemas.json_content::<ValuesJson>(),
            ),
            // `conflict` means here that the item is not a record.
            (Route::Record, "GET" | "HEAD") => {
                Self::data("Read the attributes of a record", &READ, &[FailureCode::DiskFull])
                    .errors(&[ErrorCode::NotFound])
                    .returns(
                        "The record's attributes, with concurrent updates merged.",
                        schemas.json_content::<RecordJson>(),
                    )
            }
            (Route::Record, "PUT") => Self::value_write("Replace all attributes of a record", &RECORD_UPDATE, schemas)
                .body(JSON, &schema_ref("Attributes")),
            (Route::Record, _) => {
                Self::value_write("Set or remove attributes of a record, and keep the others", &RECORD_UPDATE, schemas)
                    .body(JSON, &schema_ref("RecordUpdate"))
            }
            (Route::Row | Route::Cell, "DELETE") => Self::write("Delete cells with all their versions", &DELETE)
                .errors(&[ErrorCode::BodyTimedOut])
                .returns("The number of deleted cells.", schemas.json_content::<DeleteResultJson>()),
            (Route::Cell, "PUT") => Self::value_write("Write a cell", &CELL_WRITE, schemas).body(OCTET_STREAM, &binary),
            (Route::Row | Route::Cell, _) => {
                let query = match route {
                    Route::Cell => &CELL,
                    _ if path.contains("{family}") => &FAMILY,
                    _ => &ROW,
                };
                Self::read("Read cells, ordered by family and column, newest version first", query).returns(
                    "One page of cells. A row without cells returns an empty page.",
                    schemas.json_content::<CellsJson>(),
                )
            }
            (Route::Batch, _) => Self::write("Execute up to 100 independent reads and writes", &BATCH)
                .headers(BATCH_HEADERS)
                .body(JSON, schemas.request.subschema_for::<Vec<BatchOperation<'_>>>().as_value())
                .errors(&[ErrorCode::BodyTimedOut])
                .returns("One result per operation, in request order.", schemas.json_content::<Vec<BatchResultJson>>()),
            (Route::Status, _) => Self::info("Get the cluster status", schemas.json_content::<StatusJson>()),
            (Route::OpenApi, _) => Self::info("Get this document", vec![(JSON, json!({"type": "object"}))]),
            (Route::Health, _) => {
                Self::info("Check that the process is alive", text_content()).errors(&[ErrorCode::NotReady])
            }
            (Route::Metrics, _) => Self::info("Get the Prometheus metrics", text_content()),
            (Route::Readiness, _) => {
                Self::info("Check that the node is ready for requests", text_content()).errors(&[ErrorCode::NotReady])
            }
        }
    }

    /// Starts a data operation. It can have every shard failure except `excluded`, and the errors of the HTTP layer.
    fn data(summary: &'static str, query: &'static QuerySpec, excluded: &[FailureCode]) -> Self {
        let errors = FailureCode::ALL.into_iter().filter(|code| !excluded.contains(code)).map(ErrorCode::Failed);
        Self { summary, query: Some(query), errors: errors.collect(), ..Self::default() }.errors(&[
            ErrorCode::TargetRewritten,
            ErrorCode::HeadersTooLarge,
            ErrorCode::NotAuthenticated(""),
            ErrorCode::Internal,
        ])
    }

    fn read(summary: &'static str, query: &'static QuerySpec) -> Self {
        Self::data(summary, query, WRITE_ONLY_FAILURES)
    }

    fn write(summary: &'static str, query: &'static QuerySpec) -> Self {
        Self::data(summary, query, &[])
    }

    fn info(summary: &'static str, content: Content) -> Self {
        Self { summary, ..Self::default() }.errors(&COMMON_ERRORS).returns("The request succeeded.", content)
    }

    fn headers(self, headers: &'static [ParamSpec]) -> Self {
        Self { headers, ..self }
    }

    fn body(self, media_type: &str, schema: &Json) -> Self {
        Self { body: Some(json!({media_type: {"schema": schema}})), ..self }
    }

    /// Adds possible errors.
    fn errors(mut self, errors: &[ErrorCode]) -> Self {
        self.errors.extend(errors);
        self
    }

    /// Adds a response with status 200, and without custom headers.
    fn returns(self, description: &'static str, content: Content) -> Self {
        self.response(StatusCode::OK, description, content, &[])
    }

    fn response(
        mut self,
        status: StatusCode,
        description: &'static str,
        content: Content,
        headers: &'static [&'static str],
    ) -> Self {
        self.successes.push(ResponseSpec { status, description, content, headers });
        self
    }

    fn watch(schemas: &mut Schemas) -> Self {
        // Version 3.1 of the specification cannot describe the events of a stream, so an extension refers to them.
        let events = json!({
            "change": schemas.response.subschema_for::<ChangeJson<'_>>(),
            "checkpoint": schemas.response.subschema_for::<CheckpointJson<'_>>(),
            "error": schema_ref("Error"),
        });
        let description = "An endless stream of server-sent events with JSON data: `change` (WatchChange), \
            `checkpoint` (WatchCheckpoint) at the start and every second, and `error` (Error), which ends it. Use a \
            client that does not wait for the end of the body.";
        Self::read("Stream the changes of a table", &WATCH)
            .headers(WATCH_HEADERS)
            .errors(&[ErrorCode::CursorExpired])
            .returns(description, vec![(EVENT_STREAM, json!({"type": "string", "x-events": events}))])
    }

    fn scan(summary: &'static str, query: &'static QuerySpec, content: Content) -> Self {
        let description = "One page, sorted by key if the table is ordered, and otherwise in hash order. It can be \
            short or empty even if more follow; continue until `next` is null.";
        Self::read(summary, query).returns(description, content)
    }

    /// Describes the operations on a table or on a whole key.
    fn for_tables(route: Route, method: &str, schemas: &mut Schemas) -> Self {
        let read = |summary, content| Self::read(summary, &TABLE_READ).returns("The request succeeded.", content);
        let long = |summary, query, content: Content| {
            let unfinished = "The operation is not finished. Send the same request again, with `next` as `after`.";
            Self::write(summary, query)
                .errors(&[ErrorCode::BodyTimedOut])
                .returns("The operation is finished.", content.clone())
                .response(StatusCode::ACCEPTED, unfinished, content, &[])
        };
        let settings = schema_ref("SettingsChange");
        let deleted = schemas.json_content::<DeleteProgressJson>();
        let changed = schemas.json_content::<TableProgressJson>();
        match (route, method) {
            (Route::Range, _) => long("Delete all items of a key", &KEY_DELETE, deleted),
            (Route::Tables, _) => read("List the tables that you may read", schemas.json_content::<TableListJson>()),
            (_, "PUT") => long("Create the settings of a table", &TABLE_WRITE, changed).body(JSON, &settings),
            (_, "PATCH") => long("Change settings of a table", &TABLE_UPDATE, changed).body(JSON, &settings),
            (_, "DELETE") => long("Delete all items and the settings of a table", &TABLE_WRITE, deleted),
            _ => read("Read the settings of a table", schemas.json_content::<SettingsJson>()),
        }
    }

    fn item_read(value_schema: Json, schemas: &mut Schemas) -> Self {
        let several = schemas.json_content::<VersionsJson>();
        let one = [vec![(OCTET_STREAM, value_schema)], several.clone()].concat();
        let value = "The item's value, or all of its versions if the request accepts application/json.";
        let siblings = "The item has siblings. To resolve them, write a merged value with the returned context.";
        Self::read("Read an item", &READ)
            .headers(READ_HEADERS)
            .errors(&[ErrorCode::NotFound, ErrorCode::ConditionFailed])
            .response(StatusCode::OK, value, one, &[CONTEXT, VERSIONS, EXPIRES, ETAG])
            .response(StatusCode::MULTIPLE_CHOICES, siblings, several, &[CONTEXT, VERSIONS])
            .response(StatusCode::NOT_MODIFIED, "The item matches If-None-Match.", Vec::new(), &[CONTEXT, ETAG])
    }

    /// Describes a write of one version, which has a write ID.
    fn value_write(summary: &'static str, query: &'static QuerySpec, schemas: &mut Schemas) -> Self {
        let description = "The write succeeded. The body lists the nodes that stored it.";
        let write = Self::write(summary, query).headers(MODEL_HEADERS).errors(&[ErrorCode::BodyTimedOut]);
        let write = write.errors(&[ErrorCode::WriteIdOutOfRange]);
        write.response(StatusCode::OK, description, schemas.json_content::<WriteResultJson>(), &[CONTEXT, WRITE_ID])
    }

    fn item_write(summary: &'static str, query: &'static QuerySpec, schemas: &mut Schemas) -> Self {
        let mut write = Self::value_write(summary, query, schemas).headers(WRITE_HEADERS);
        write.successes[0].headers = &[CONTEXT, WRITE_ID, ETAG];
        write.errors(&[ErrorCode::ConditionFailed])
    }

    fn add_or_resolve(schemas: &mut Schemas) -> Self {
        let results =
            [schemas.response.subschema_for::<WriteResultJson>(), schemas.response.subschema_for::<ResolutionJson>()];
        let summary = "Add to a counter, or resolve a write whose outcome is unknown (only for .cas tables)";
        let mut post = Self::item_write(summary, &ITEM_POST, schemas);
        post.successes[0].description =
            "The applied addition with its sum, or the final outcome of the resolved write.";
        post.successes[0].content = vec![(JSON, json!({"anyOf": results}))];
        post
    }

    fn into_json(mut self, route: Route, path: &str, method: &str) -> Json {
        let security = match AccessRule::for_route(route) {
            AccessRule::Public => json!([]),
            AccessRule::Monitoring => {
                self.errors.extend([FailureCode::Uninitialized, FailureCode::Unreadable].map(ErrorCode::Failed));
                self.errors.push(ErrorCode::NotAuthenticated(""));
                json!([{}, {"token": []}])
            }
            AccessRule::Table | AccessRule::TableAdmin | AccessRule::EachOperation => json!([{"token": []}]),
        };
        let segments = path.split(['/', '.']).filter(|segment| !matches!(*segment, "" | "v1"));
        let name = segments.map(|segment| segment.trim_matches(['{', '}'])).collect::<Vec<_>>().join("_");
        let escaped = route.has_key().then_some(&ESCAPED_PARAM);
        let query_params = self.query.iter().flat_map(|query| query.params).chain(escaped);
        let query_params = query_params.map(|name| parameter(name, "query"));
        let target = route.is_data().then_some(&TARGET_PARAM);
        let headers = self.headers.iter().chain(target).map(|name| parameter(name, "header"));
        let mut json = json!({
            "operationId": format!("{}_{name}", method.to_ascii_lowercase()),
            "summary": self.summary,
            "security": security,
            "parameters": path_parameters(path).into_iter().chain(query_params).chain(headers).collect::<Vec<_>>(),
            "responses": responses(&self.successes, &self.errors, method == "HEAD"),
        });
        if let Some(content) = self.body {
            // An empty value is valid, and HTTP cannot distinguish it from a missing body.
            json["requestBody"] = json!({"required": content.get(OCTET_STREAM).is_none(), "content": content});
        }
        json
    }
}

/// Returns the schema of a record's `PUT` body.
fn attributes_schema() -> Json {
    json!({
        "description": format!("Attributes by name. Each is any JSON value, nested up to {DEPTH_MAX} levels deep."),
        "type": "object",
        "propertyNames": {"minLength": 1, "maxLength": NAME_BYTES_MAX},
        "additionalProperties": true,
        "maxProperties": ATTRIBUTES_MAX,
    })
}

/// Returns the schema of a record's `PATCH` body.
fn record_update_schema() -> Json {
    json!({
        "description": "The attributes to set and the names to remove. A name cannot be in both.",
        "type": "object",
        "properties": {
            "set": schema_ref("Attributes"),
            "remove": {"type": "array", "items": {"type": "string", "minLength": 1, "maxLength": NAME_BYTES_MAX}},
        },
        "additionalProperties": false,
    })
}

/// Returns the schema of a table's `PUT` or `PATCH` body.
fn settings_change_schema() -> Json {
    json!({
        "description": "Settings of a table. A PATCH keeps those that are omitted. A .cas table has only ttl_ms.",
        "type": "object",
        "properties": {
            "conflicts": {"type": ["string", "null"], "enum": ["siblings", "lww", null]},
            "quorum": {
                "description": "strict makes every request strict. default follows the cluster setting table_quorum.",
                "type": ["string", "null"],
                "enum": ["strict", "sloppy", "default", null],
            },
            "ttl_ms": {
                "description": "The default time to live in milliseconds. Null removes it.",
                "type": ["integer", "null"],
                "minimum": 1,
                "maximum": TTL_MAX.as_secs() * 1_000,
            },
            "versions": {"type": ["integer", "null"], "minimum": 1, "maximum": VERSIONS_MAX},
        },
        "additionalProperties": false,
    })
}

/// Returns the schemas that are not derived from a Rust type, by name.
fn handwritten_schemas() -> [(&'static str, Json); 7] {
    let bytes = json!({
        "description": "A string if the bytes are valid UTF-8, and otherwise their base64 encoding in an object.",
        "oneOf": [{"type": "string"}, schema_ref("Base64Bytes")],
    });
    let base64 = json!({"type": "object", "required": ["base64"], "properties": {"base64": {"type": "string"}}});
    let cell = json!({
        "description": "One version of a column.",
        "type": "object",
        "required": ["family", "column", "time_micros", "value"],
        "properties": {
            "family": {"type": "string"},
            "column": schema_ref("Bytes"),
            "time_micros": {"type": "integer", "format": "int64", "description": "Microseconds since the Unix epoch."},
            "value": schema_ref("Bytes"),
            "expires_at": {"type": "string", "description": "The expiry time. Absent if the cell has no TTL."},
        },
    });
    [
        ("Attributes", attributes_schema()),
        ("RecordUpdate", record_update_schema()),
        ("SettingsChange", settings_change_schema()),
        ("Bytes", bytes),
        ("Base64Bytes", base64),
        ("Cell", cell),
        ("Quorum", json!({"type": "string", "enum": ["strict", "sloppy"]})),
    ]
}

/// Returns a reference to a named schema.
pub(crate) fn schema_ref(name: &str) -> Json {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn text_content() -> Content {
    vec![("text/plain", json!({"type": "string"}))]
}

/// Returns the responses of an operation, keyed by status code. `omit_body` is set for HEAD.
fn responses(successes: &[ResponseSpec], errors: &[ErrorCode], omit_body: bool) -> BTreeMap<String, Json> {
    let mut all = BTreeMap::new();
    for response in successes {
        // Only values with a TTL have an expiry, and only linearizable items have an entity tag. Only
        // requests for data have an ID.
        let header = |name: &&'static str| {
            (*name, json!({"required": ![EXPIRES, ETAG, REQUEST_ID].contains(name), "schema": header_schema(name)}))
        };
        let headers = response.headers.iter().chain(&[REQUEST_ID]).map(header);
        let content = response.content.iter().map(|(kind, schema)| (*kind, json!({"schema": schema})));
        let mut json = json!({"description": response.description, "headers": headers.collect::<BTreeMap<_, _>>()});
        if !omit_body && !response.content.is_empty() {
            json["content"] = json!(content.collect::<BTreeMap<_, _>>());
        }
        all.insert(response.status.as_str().to_owned(), json);
    }
    let mut statuses: BTreeMap<StatusCode, Vec<&str>> = BTreeMap::new();
    for code in errors {
        statuses.entry(code.status()).or_default().push(code.as_str());
    }
    for (status, codes) in statuses {
        let mut json = json!({"description": codes.join(", ")});
        if !omit_body {
            json["$ref"] = json!("#/components/responses/Error");
        }
        all.insert(status.as_str().to_owned(), json);
    }
    all
}

fn header_schema(name: &str) -> Json {
    match name {
        VERSIONS => json!({"type": "integer", "minimum": 1}),
        EXPIRES => json!({"type": "string", "format": "date-time"}),
        ETAG => json!({"type": "string", "pattern": "^\"[0-9]+\"$"}),
        REQUEST_ID => json!({"type": "string"}),
        WRITE_ID => param_schema(ParamType::WriteId),
        _ => param_schema(ParamType::Token),
    }
}

fn parameter(name: &ParamSpec, location: &str) -> Json {
    json!({"name": name.name, "in": location, "description": name.description, "schema": param_schema(name.value_type)})
}

/// The pattern of a timestamp: microseconds since the Unix epoch, or RFC 3339 with the suffix `Z`.
const TIME: &str = "^([0-9]{1,19}|[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\\.[0-9]{1,9})?Z)$";

/// The pattern of a table name, with the stripes of an ordered table.
const TABLE_NAME: &str = "^[a-z0-9._-]+(~(1|2|4|8|16|32|64|128|256)(\\.cas)?)?$";

/// The pattern of an expiry time.
const EXPIRY_TIME: &str = "^(never|[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\\.[0-9]{1,9})?Z)$";

fn param_schema(values: ParamType) -> Json {
    match values {
        ParamType::Number(min, max) => json!({"type": "integer", "minimum": min, "maximum": max}),
        ParamType::Integer => json!({"type": "integer", "format": "int64", "minimum": i64::MIN, "maximum": i64::MAX}),
        ParamType::EntityTags => json!({"type": "string", "pattern": r#"^(\*|(W/)?"[!#-~]*"(, ?(W/)?"[!#-~]*")*)$"#}),
        ParamType::Millis(max) => json!({"type": "integer", "minimum": 1, "maximum": max}),
        ParamType::Quorum => schema_ref("Quorum"),
        ParamType::Bool => json!({"type": "boolean"}),
        ParamType::Time => json!({"type": "string", "pattern": TIME}),
        ParamType::ExpiryTime => json!({"type": "string", "pattern": EXPIRY_TIME}),
        ParamType::Target => json!({"type": "string", "pattern": "^/v1/[!-~]+$"}),
        ParamType::Bytes => json!({"type": "string", "maxLength": SORT_KEY_BYTES_MAX}),
        ParamType::NonEmptyBytes => json!({"type": "string", "minLength": 1, "maxLength": SORT_KEY_BYTES_MAX}),
        ParamType::Family => json!({"type": "string", "pattern": format!("^[a-z0-9_-]{{1,{FAMILY_BYTES_MAX}}}$")}),
        ParamType::Token => json!({"type": "string", "pattern": "^[A-Za-z0-9_-]+$"}),
        ParamType::WriteId => json!({"type": "string", "pattern": "^[0-9a-f]{32}$"}),
    }
}

/// Returns the parameter descriptions for the `{placeholders}` in a path.
fn path_parameters(path: &str) -> Vec<Json> {
    let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let json = names.map(|name| {
        let schema = match name {
            "table" => json!({"type": "string", "pattern": TABLE_NAME, "maxLength": TABLE_BYTES_MAX}),
            "family" => param_schema(ParamType::Family),
            "key" => json!({"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX}),
            _ => json!({"type": "string", "minLength": 1, "maxLength": SORT_KEY_BYTES_MAX}),
        };
        json!({"name": name, "in": "path", "required": true, "schema": schema})
    });
    json.collect()
}
