//! The OpenAPI schemas of the bodies of requests and responses.

use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa::openapi::{Components, ComponentsBuilder, RefOr, Schema};

use super::{
    Archive, BackupBytes, Binary, ContainerCreateRequest, Created, Lines, OneOf, Tunnel, UploadBytes,
};
use crate::{Empty, Named};

/// Collects the schemas that the operations refer to.
#[derive(Default)]
pub(super) struct Schemas(Vec<(String, RefOr<Schema>)>);

impl Schemas {
    /// Registers `T` and the types that it contains, and returns a reference to it.
    fn reference<T: ToSchema>(&mut self) -> Value {
        self.0.push((T::name().into_owned(), T::schema()));
        T::schemas(&mut self.0);
        json!({"$ref": format!("#/components/schemas/{}", T::name())})
    }

    pub(super) fn into_components(self) -> Components {
        ComponentsBuilder::new().schemas_from_iter(self.0).build()
    }
}

/// A type that an operation can have as its request, upload or response.
pub(super) trait Body {
    /// The status of a successful response with this body.
    const STATUS: u16 = 200;

    /// Returns the schema by media type, or `None` if the body is empty.
    fn content(schemas: &mut Schemas) -> Option<Value>;
}

fn json_content(schema: Value) -> Option<Value> {
    Some(json!({"application/json": {"schema": schema}}))
}

fn binary_content<T: Binary>() -> Option<Value> {
    Some(json!({T::MEDIA_TYPE: {"schema": {"type": "string", "format": "binary"}}}))
}

impl<T: Named + ToSchema> Body for T {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        json_content(schemas.reference::<T>())
    }
}

impl<T: ToSchema> Body for Vec<T> {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        json_content(json!({"type": "array", "items": schemas.reference::<T>()}))
    }
}

/// The schema is that of one line.
impl<T: ToSchema> Body for Lines<T> {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        json_content(schemas.reference::<T>())
    }
}

impl<A: ToSchema, B: ToSchema> Body for OneOf<A, B> {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        json_content(json!({"oneOf": [schemas.reference::<A>(), schemas.reference::<B>()]}))
    }
}

impl Body for Empty {
    fn content(_: &mut Schemas) -> Option<Value> {
        json_content(json!({"type": "object"}))
    }
}

impl Body for ContainerCreateRequest {
    fn content(_: &mut Schemas) -> Option<Value> {
        json_content(json!({"type": "object", "description": "The body of `POST /containers/create`."}))
    }
}

impl Body for BackupBytes {
    fn content(_: &mut Schemas) -> Option<Value> {
        binary_content::<Self>()
    }
}

impl Body for UploadBytes {
    fn content(_: &mut Schemas) -> Option<Value> {
        binary_content::<Self>()
    }
}

impl Body for Archive {
    fn content(_: &mut Schemas) -> Option<Value> {
        binary_content::<Self>()
    }
}

impl Body for Created {
    const STATUS: u16 = 201;

    fn content(_: &mut Schemas) -> Option<Value> {
        None
    }
}

impl Body for Tunnel {
    const STATUS: u16 = 101;

    fn content(_: &mut Schemas) -> Option<Value> {
        None
    }
}
