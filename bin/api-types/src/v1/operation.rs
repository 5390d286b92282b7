//! The trait of all operations, and the macro that declares them.

use super::bodies::Binary;
use super::declaration::{Declaration, Source};
use super::wire::Encoded;

/// One call of an operation. The struct's fields are its parameters and its JSON body.
pub trait Operation: Sized {
    /// The [`Binary`] body that the client streams, or `()`.
    type Upload;
    /// The body of a successful response: a JSON type, or one of the markers in this package.
    type Response;

    const DECLARATION: &'static Declaration;

    /// Returns the request that a client sends.
    fn encode(&self) -> Encoded;

    /// Reads the call from a request that a server has received.
    ///
    /// # Errors
    /// Those of [`Source::body`].
    fn decode<S: Source>(source: &S) -> Result<Self, S::Error>;

    /// Like [`Self::encode`], with the content type of the upload.
    fn encode_upload(&self) -> Encoded
    where
        Self::Upload: Binary,
    {
        self.encode().header("content-type", Self::Upload::MEDIA_TYPE)
    }
}

/// The operations of one call of the macro.
pub(super) struct Group {
    pub(super) declarations: &'static [&'static Declaration],
    /// Adds them to the OpenAPI description.
    #[cfg(test)]
    pub(super) document: fn(&mut super::openapi::Document),
}

/// Declares a constant [`Group`] of operations. For each one, it generates a struct that implements
/// [`Operation`].
///
/// The parts must be in this order. Only `access`, `response` and `errors` are required.
///
/// ```text
/// const VOLUMES;
///
/// /// The summary in the OpenAPI description.
/// PinVolume: Post "/volumes/{name}/pin" {
///     access: Administer,
///     path: { /** ... */ name, },
///     headers: { /** ... */ key = BACKUP_KEY_HEADER, },
///     query: { /** ... */ force: bool, /** ... */ points: Option<Integer> [BOUNDS], },
///     request: PinRequest,
///     upload: Archive,
///     response: PinResponse,
///     errors: [NOT_A_MANAGER, failure(409, "The volume cannot be pinned.")],
///     is_change: false,
///     needs_quorum: false,
/// }
/// ```
macro_rules! operations {
    (const $group:ident; $(
        $(#[doc = $summary:literal])+
        $name:ident: $method:ident $path:literal {
            access: $access:ident,
            $(path: { $($(#[doc = $segment_doc:literal])+ $segment:ident,)+ },)?
            $(headers: { $($(#[doc = $header_doc:literal])+ $header:ident = $header_name:expr,)+ },)?
            $(query: {
                $($(#[doc = $query_doc:literal])+ $query:ident: $query_type:ty $([$bounds:expr])?,)+
            },)?
            $(request: $request:ty,)?
            $(upload: $upload:ty,)?
            response: $response:ty,
            errors: $errors:expr,
            $(is_change: $is_change:literal,)?
            $(needs_quorum: $needs_quorum:literal,)?
        }
    )+) => {
        $(
            $(#[doc = $summary])+
            #[derive(Clone, Default)]
            pub struct $name {
                $($($(#[doc = $segment_doc])+ pub $segment: String,)+)?
                $($($(#[doc = $header_doc])+ pub $header: String,)+)?
                $($($(#[doc = $query_doc])+ pub $query: $query_type,)+)?
                $(pub request: $request,)?
            }

            impl $crate::v1::Operation for $name {
                #[allow(unused_parens, reason = "without an upload, this is the unit type")]
                type Upload = ($($upload)?);
                type Response = $response;

                const DECLARATION: &'static $crate::v1::Declaration = &$crate::v1::Declaration {
                    has_query: !concat!($($(stringify!($query)),+)?).is_empty(),
                    errors: &$errors,
                    $(is_change: $is_change,)?
                    $(needs_quorum: $needs_quorum,)?
                    ..$crate::v1::Declaration::new(
                        $crate::v1::Method::$method,
                        concat!("/shoal/v1", $path),
                        $crate::v1::Access::$access,
                    )
                };

                fn encode(&self) -> $crate::v1::Encoded {
                    $crate::v1::Encoded::new(Self::DECLARATION)
                        $($(.segment(stringify!($segment), &self.$segment))+)?
                        $($(.header($header_name, &self.$header))+)?
                        $($(.query(stringify!($query), &self.$query))+)?
                        $(.json::<$request>(&self.request))?
                }

                fn decode<S: $crate::v1::Source>(_source: &S) -> Result<Self, S::Error> {
                    Ok(Self {
                        $($($segment: _source.segment(stringify!($segment)).to_owned(),)+)?
                        $($($header: _source.header($header_name).to_owned(),)+)?
                        $($($query: $crate::v1::wire::QueryValue::read(_source, stringify!($query)),)+)?
                        $(request: _source.body::<$request>()?,)?
                    })
                }
            }
        )+

        pub(super) const $group: $crate::v1::operation::Group = $crate::v1::operation::Group {
            declarations: &[$(<$name as $crate::v1::Operation>::DECLARATION),+],
            #[cfg(test)]
            document: |document| {$(
                document
                    .operation::<$name>(stringify!($name), concat!($($summary),+))
                    $($(.segment(stringify!($segment), concat!($($segment_doc),+)))+)?
                    $($(.header($header_name, concat!($($header_doc),+)))+)?
                    $($(
                        .query::<$query_type>(stringify!($query), concat!($($query_doc),+))
                        $(.bounds($bounds))?
                    )+)?
                    $(.request::<$request>())?
                    $(.request::<$upload>())?;
            )+},
        };
    };
}
pub(super) use operations;
