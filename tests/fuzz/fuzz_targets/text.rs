//! Fuzzes text parsers: IDs, constraints, join tokens, query strings and the configuration file.
#![no_main]

use libfuzzer_sys::fuzz_target;
use shoal_net::pki::ca::JoinToken;
use shoal_model::NodeId;
use shoal_model::constraint::Constraint;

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
    let _ = text.parse::<JoinToken>();
    shoal_api::fuzzing::query(text);
    shoal_config::fuzz_file(text);
});
