//! The records of stacks, and what a release was made from.

use std::sync::Arc;

use shoal_model::release::{Code, Input, InputFiles, ProjectSettings, Release};
use shoal_model::variables::{Key, Usage, Variable, Variables};
use shoal_model::{Author, ReleaseId};
use shoal_state::stacks::{Fallback, Stack, StackWrite, Stacks};
use shoal_state::store::{ApplyError, Record, Write};
use shoal_wire::codec;

pub(crate) fn stacks() -> Vec<u8> {
    let (key, id) = (Key::new("p", "N"), ReleaseId::from_u128(1));
    let mut variables = Variables { is_complete: true, ..Variables::default() };
    variables.set(&key, Some(Variable { value: "v".into(), is_override: true }));

    let files = InputFiles {
        directory: "d".into(),
        compose_files: vec!["c".into()],
        variable_files: vec!["e".into()],
        profiles: ["f".into()].into(),
        texts: [("c".into(), "t".into())].into(),
        environment: [("g".into(), "h".into())].into(),
    };
    let usage = Usage { keys: [key].into(), sets: ["s".into()].into() };
    let release = Release {
        code: Some(Code { subject: "i".into(), has_uncommitted_changes: true, person: "j".into() }.into()),
        input: Some(Input { files: Some(files), variables: variables.clone(), usage }.into()),
        ..Release::new(id, "shop", Author::Cluster, Vec::new())
    };

    let variables = Arc::new(variables);
    let record = Stack {
        name: "shop".into(),
        settings: Some(ProjectSettings::default().into()),
        variables: Arc::clone(&variables),
        version: 2,
        fallbacks: vec![Fallback { release: id, variables: Arc::default() }],
    };
    let writes = [
        StackWrite::Variables { stack: "a".into(), version: 3, variables, release: Some(id) },
        StackWrite::Convert { stack: "b".into() },
        StackWrite::Remove { stack: "c".into() },
    ];
    let errors =
        [ApplyError::OutdatedVariables { stack: "k".into() }, ApplyError::StackInUse { stack: "l".into() }];

    codec::encode(&(writes.map(Write::from), Record::Stack(record.into()), release, errors), Stacks::SINCE)
        .unwrap()
}
