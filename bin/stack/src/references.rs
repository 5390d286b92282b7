//! The fields with which a service specification refers to secrets and configs.

/// Field names for secret or config references in a service specification.
pub struct Names {
    /// Path of the list of references.
    pub list: &'static str,
    pub id: &'static str,
    pub name: &'static str,
}

/// Returns the field names for `noun`, which is `secrets` or `configs`.
pub fn names(noun: &str) -> Names {
    match noun {
        "secrets" => Names { list: "TaskTemplate/ContainerSpec/Secrets", id: "SecretID", name: "SecretName" },
        _ => Names { list: "TaskTemplate/ContainerSpec/Configs", id: "ConfigID", name: "ConfigName" },
    }
}
