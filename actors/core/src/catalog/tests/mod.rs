mod derivation;
mod property;
mod quotas;
mod registration;
mod security;

use std::sync::Arc;

use super::*;
use crate::auth::{Caller, Principal};
use crate::discovery::{Mutation, Query, RequestError};
use crate::fixture::catalog::*;
use crate::fixture::{Cluster, node_id};
use crate::grants::Grants;
use crate::model::*;
use crate::store::{Command, ContainerChange, Write};
