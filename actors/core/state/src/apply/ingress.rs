//! Applies changes of the ingress and its certificates.

use std::sync::Arc;

use shoal_model::ObjectId;

use super::{ApplyError, Applying};
use crate::ingress::{IngressSettings, IngressWrite, check_settings};
use crate::store::EventKind;

impl Applying<'_> {
    pub(super) fn ingress(&mut self, write: IngressWrite) -> Result<(), ApplyError> {
        match write {
            IngressWrite::Settings(settings) => self.ingress_settings(settings)?,
            IngressWrite::Account(account) => self.state.ingress.account = account.map(Arc::new),
            IngressWrite::Certificate(name, mut certificate) => {
                self.expect_certificate(&name, certificate.version)?;
                certificate.version = self.index;
                self.state.ingress.certificates.insert(name, Arc::new(certificate));
            }
            IngressWrite::RemoveCertificate(name, version) => {
                self.expect_certificate(&name, version)?;
                self.state.ingress.certificates.remove(&name);
            }
        }

        self.event(ObjectId::Cluster, EventKind::StatusChanged);
        Ok(())
    }

    fn expect_certificate(&self, name: &str, version: u64) -> Result<(), ApplyError> {
        let stored = self.state.ingress.certificates.get(name).map_or(0, |it| it.version);
        if stored == version { Ok(()) } else { Err(ApplyError::OutOfSequence(ObjectId::Cluster)) }
    }

    fn ingress_settings(&mut self, mut settings: IngressSettings) -> Result<(), ApplyError> {
        if self.state.ingress.settings.as_ref().map_or(0, |old| old.version) != settings.version {
            return Err(ApplyError::OutOfSequence(ObjectId::Cluster));
        }
        check_settings(self.state, &settings)?;

        settings.version += 1;
        settings.changed_at = self.at;
        self.state.ingress.settings = Some(Arc::new(settings));
        Ok(())
    }
}
