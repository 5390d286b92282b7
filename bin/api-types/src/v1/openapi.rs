//! Generates `docs/reference/openapi.json` and checks that it is up to date.

use serde_json::{Value, json};

use super::schemas::{Body, Schemas};
use super::wire::QueryValue;
use super::{Bounds, ErrorResponse, Operation, operations};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json");

/// The description of the operations, which their declarations fill in.
#[derive(Default)]
pub(super) struct Document {
    paths: Value,
    schemas: Schemas,
}

impl Document {
    /// Adds an operation. `name` is that of its struct, and `comment` is its documentation.
    pub(super) fn operation<O: Operation<Response: Body>>(&mut self, name: &str, comment: &str) -> Entry<'_> {
        let mut responses = json!({"default": self.response::<ErrorResponse>("Any other error.")});
        responses[O::Response::STATUS.to_string()] = self.response::<O::Response>("Success.");
        for error in O::DECLARATION.errors {
            responses[error.status.to_string()] = self.response::<ErrorResponse>(error.description);
        }

        let json = &mut self.paths[O::DECLARATION.path][O::DECLARATION.method.as_str().to_lowercase()];
        *json = json!({
            "operationId": name[..1].to_lowercase() + &name[1..],
            "summary": comment.trim().trim_end_matches('.'),
            "parameters": [],
            "responses": responses,
        });

        Entry { json, schemas: &mut self.schemas }
    }

    fn response<B: Body>(&mut self, description: &str) -> Value {
        match B::content(&mut self.schemas) {
            Some(content) => json!({"description": description, "content": content}),
            None => json!({"description": description}),
        }
    }
}

/// The entry of one operation.
pub(super) struct Entry<'a> {
    json: &'a mut Value,
    schemas: &'a mut Schemas,
}

impl Entry<'_> {
    pub(super) fn segment(self, name: &str, comment: &str) -> Self {
        self.parameter(name, "path", "string", comment).required()
    }

    pub(super) fn header(self, name: &str, comment: &str) -> Self {
        self.parameter(name, "header", "string", comment).required()
    }

    pub(super) fn query<T: QueryValue>(self, name: &str, comment: &str) -> Self {
        self.parameter(name, "query", T::KIND, comment)
    }

    /// Limits the values of the last parameter.
    pub(super) fn bounds(mut self, Bounds { min, max, default }: Bounds) -> Self {
        let schema = json!({"type": "integer", "minimum": min, "maximum": max, "default": default});
        self.parameters().last_mut().unwrap()["schema"] = schema;
        self
    }

    pub(super) fn request<B: Body>(self) -> Self {
        self.json["requestBody"] = json!({"required": true, "content": B::content(self.schemas)});
        self
    }

    fn parameter(mut self, name: &str, location: &str, kind: &str, comment: &str) -> Self {
        let schema = json!({"type": kind});
        let description = comment.trim();

        self.parameters()
            .push(json!({"name": name, "in": location, "description": description, "schema": schema}));
        self
    }

    fn required(mut self) -> Self {
        self.parameters().last_mut().unwrap()["required"] = true.into();
        self
    }

    fn parameters(&mut self) -> &mut Vec<Value> {
        self.json["parameters"].as_array_mut().unwrap()
    }
}

fn document() -> Value {
    let mut document = Document::default();
    for group in operations::GROUPS {
        (group.document)(&mut document);
    }
    let Document { paths, schemas } = document;

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Shoal API",
            "version": "1",
            "description": "The endpoints that Shoal adds to the Docker API. Times use RFC 3339.",
            "license": {"name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE")},
        },
        "paths": paths,
        "components": schemas.into_components(),
    })
}

#[test]
fn openapi_file_is_up_to_date() {
    let mut document = document();
    // Makes the output independent of serde_json's `preserve_order` feature.
    document.sort_all_objects();
    let generated = format!("{document:#}\n");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &generated).unwrap();
    }
    assert!(
        std::fs::read_to_string(FILE).unwrap() == generated,
        "docs/reference/openapi.json is out of date: run `UPDATE_DOCS=1 cargo test --workspace openapi_file`"
    );
}

#[test]
fn every_schema_reference_resolves() {
    let document = document();
    for rest in document.to_string().split("\"$ref\":\"#").skip(1) {
        let pointer = rest.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}

#[test]
fn every_operation_is_described_with_the_parameters_of_its_path() {
    let document = document();

    for operation in operations::all() {
        let entry = &document["paths"][operation.path][operation.method.as_str().to_lowercase()];
        let parameters = entry["parameters"].as_array().unwrap_or_else(|| panic!("{operation:?} is missing"));

        let in_path = parameters.iter().filter(|it| it["in"] == "path");
        let declared: Vec<_> = in_path.map(|it| format!("{{{}}}", it["name"].as_str().unwrap())).collect();
        let placeholders: Vec<_> = operation.segments().filter(|it| it.starts_with('{')).collect();
        assert_eq!(declared, placeholders, "{operation:?}");
    }
}
