//! Helpers for reading and editing JSON by paths such as `TaskTemplate/ContainerSpec/Image`.

use serde_json::{Map, Value};

/// Returns the string at a JSON pointer such as `/Spec/Name`, or an empty string.
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the unsigned integer at a JSON pointer, if there is one.
pub fn number(value: &Value, pointer: &str) -> Option<u64> {
    value.pointer(pointer).and_then(Value::as_u64)
}

/// Returns the items of an array, or an empty slice for any other value.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the object at `path`, creating it if it is missing or `null`. Docker encodes some empty
/// objects as `null`.
pub fn object<'a>(root: &'a mut Value, path: &str) -> &'a mut Map<String, Value> {
    let mut at = root;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        at = make_object(at).entry(name).or_insert(Value::Null);
    }
    make_object(at)
}

fn make_object(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    match value {
        Value::Object(map) => map,
        _ => unreachable!("the value was converted to an object above"),
    }
}

pub fn put(root: &mut Value, path: &str, value: impl Into<Value>) {
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    object(root, parent).insert(name.to_owned(), value.into());
}

pub fn put_if_some<T: Into<Value>>(root: &mut Value, path: &str, value: Option<T>) {
    if let Some(value) = value {
        put(root, path, value);
    }
}

/// Edits the list at `path`. A list that becomes empty is removed.
pub fn edit_list(root: &mut Value, path: &str, edit: impl FnOnce(&mut Vec<Value>)) {
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let pointer = format!("/{path}");
    let mut list = root.pointer(&pointer).and_then(Value::as_array).cloned().unwrap_or_default();
    let before = list.clone();
    edit(&mut list);
    if list == before {
        return;
    }
    if list.is_empty() {
        object(root, parent).remove(name);
    } else {
        put(root, path, list);
    }
}

/// Adds and removes entries of the map at `path`. Does not create the map if both lists are empty.
pub fn edit_map(root: &mut Value, path: &str, add: &[(String, String)], remove: &[String]) {
    if add.is_empty() && remove.is_empty() {
        return;
    }
    let map = object(root, path);
    for key in remove {
        map.remove(key);
    }
    for (key, value) in add {
        map.insert(key.clone(), Value::from(value.as_str()));
    }
}
