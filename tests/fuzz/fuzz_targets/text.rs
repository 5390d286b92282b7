//! Fuzzes text parsers: IDs, constraints, join tokens, query strings, routes, request paths and
//! the configuration file.
#![no_main]

use libfuzzer_sys::fuzz_target;
use shoal_net::pki::ca::JoinToken;
use shoal_model::NodeId;
use shoal_model::constraint::Constraint;
use shoal_model::ingress::{Declaration, TraefikSettings};
use shoal_model::{PublishedHost, normalize_path, path_readings};

fuzz_target!(|text: &str| {
    if let Ok(id) = text.parse::<NodeId>() {
        assert_eq!(id.to_string(), text);
    }
    if let Ok(constraint) = text.parse::<Constraint>() {
        assert_eq!(
            constraint.to_string().parse::<Constraint>().expect("failed to parse the formatted constraint"),
            constraint
        );
    }
    if let Ok(route) = text.parse::<PublishedHost>() {
        assert_eq!(route.to_string().parse(), Ok(route));
    }
    if let Some(path) = normalize_path(text) {
        assert_eq!(normalize_path(&path).as_deref(), Some(&*path));
        assert!(!path.contains("//") && !path.split('/').any(|segment| matches!(segment, "." | "..")));
        drop(path_readings(&path, |_| true));
    }
    // Lines with a key define other labels, such as middlewares.
    let labels = text.lines().filter_map(|line| line.split_once('=')).chain([("routers.a.rule", text)]);
    let labels = labels.map(|(key, value)| (format!("traefik.http.{key}"), value.to_owned())).collect();
    let settings = TraefikSettings { exposes_by_default: true, ..TraefikSettings::default() };
    for router in Declaration::of(&labels, Some(&settings)).routers {
        drop((router.rule.claims(), router.rule.to_string()));
    }
    let _ = text.parse::<JoinToken>();
    shoal_api::fuzzing::query(text);
    shoal_config::fuzz_file(text);
});
