use serde_json::{Value, json};

use super::*;
use crate::v1::{BACKUP_KEY_HEADER, Method, Operation as _, PinRequest};

/// The router prefers a literal segment to a parameter, and [`find`] takes the first match. They
/// could otherwise disagree, and a request would get the access rule of another operation.
#[test]
fn no_request_matches_two_operations() {
    let is_parameter = |segment: &str| segment.starts_with('{');

    for (at, first) in all().enumerate() {
        for second in all().skip(at + 1) {
            let mut pairs = first.segments().zip(second.segments());
            let overlaps = first.segments().count() == second.segments().count()
                && pairs.all(|(a, b)| a == b || is_parameter(a) || is_parameter(b));

            let is_other_method = first.path == second.path && first.method != second.method;
            assert!(!overlaps || is_other_method, "{first:?} overlaps with {second:?}");
        }
    }
}

#[test]
fn request_is_found_by_its_method_and_its_whole_path() {
    let found = |method, path: &str| find(method, &Vec::from_iter(path.split('/'))).map(|it| it.path);

    assert_eq!(found("POST", "shoal/v1/volumes/pin/pin"), Some(PinVolume::DECLARATION.path));
    assert_eq!(found("GET", "shoal/v1/volumes/"), Some(InspectVolume::DECLARATION.path));
    assert_eq!(found("GET", "shoal/v1/volumes/data/pin"), None);
    assert_eq!(found("HEAD", "shoal/v1/volumes"), None);
    assert_eq!(found("GET", "shoal/v1/whoami/more"), None);
    assert_eq!(found("GET", "shoal/v1"), None);
}

#[test]
fn parameters_cannot_change_the_path_or_add_others() {
    let export = ExportVolume { name: "a/../b?c".to_owned(), node: Some("h&live=1".to_owned()), live: false };

    assert_eq!(export.encode().target, "/shoal/v1/volumes/a%2F..%2Fb%3Fc/archive?node=h%26live%3D1");
}

#[test]
fn request_has_the_declared_body_and_headers() {
    let request = PinRequest { force: Some(true), ..PinRequest::default() };
    let pin = PinVolume { name: "data".to_owned(), request }.encode();
    assert_eq!(pin.method, Method::Post);
    assert_eq!(pin.headers, [("content-type", "application/json".to_owned())]);
    assert_eq!(pin.body, json!({"Force": true}));

    let verify = VerifyBackup { key: "key".to_owned() }.encode_upload();
    let headers = [(BACKUP_KEY_HEADER, "key"), ("content-type", "application/octet-stream")];
    assert_eq!(verify.headers, headers.map(|(name, value)| (name, value.to_owned())));
    assert_eq!(verify.body, Value::Null);
}
