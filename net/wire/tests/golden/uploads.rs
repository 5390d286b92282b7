//! The records of uploads.

use shoal_model::release::{ProjectSettings, Release};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Author, Checkout, ConflictChoice, ContainerSpec, Digest, Mount, NodeId, ProjectFiles, ReleaseId,
    Timestamp, Upload, UploadLayer, UploadRef,
};
use shoal_state::storage::CheckoutCheck;
use shoal_state::store::{ApplyError, Record, Write};
use shoal_state::tenancy::Quota;
use shoal_state::uploads::{UploadWrite, Uploads};
use shoal_wire::codec;
use shoal_wire::v1::VolumeCall;

pub(crate) fn uploads() -> Vec<u8> {
    let image = UploadRef { id: Digest([1; 32]), manifest: Digest([2; 32]) };
    let node = NodeId::from_u128(1);
    let upload = Upload {
        stack: "shop".into(),
        image,
        architecture: "amd64".into(),
        layers: vec![UploadLayer { digest: Digest([3; 32]), size: 4 }],
        holders: [node].into(),
        renewed_at: Timestamp(5),
    };
    let writes = [
        UploadWrite::Add(upload.clone()),
        UploadWrite::Holder { id: image.id, node, has_copy: true },
        UploadWrite::Expire { renewed_until: Timestamp(6) },
    ];

    let files =
        Some(ProjectFiles { upload: image, path: "nginx.conf".into(), is_file: true, is_disposable: true });
    let container = ContainerSpec {
        uploaded_image: [("amd64".into(), image)].into(),
        mounts: vec![Mount { files, ..Mount::default() }],
        ..ContainerSpec::default()
    };

    let variants = (Quota::Uploads, Quota::TotalMemory, ApplyError::UnknownUpload("e".into()));
    let all = (writes.map(Write::from), Record::Upload(upload.into()), container, variants);
    codec::encode(&all, Uploads::SINCE).unwrap()
}

pub(crate) fn checkouts() -> Vec<u8> {
    let upload = UploadRef { id: Digest([1; 32]), manifest: Digest([2; 32]) };
    let checkout = Some(Checkout { upload, path: "app.ini".into(), is_file: true });
    let call = VolumeCall::FetchImage {
        task: Default::default(),
        container: Box::new(ContainerSpec {
            mounts: vec![Mount { checkout, ..Mount::default() }],
            ..ContainerSpec::default()
        }),
        user: Default::default(),
        check: Some(CheckoutCheck { confinement: None, on_conflict: Some(ConflictChoice::Keep) }),
    };

    let project = ProjectSettings { disposable_paths: ["cache".into()].into(), ..ProjectSettings::default() };
    let release = Release {
        project: Some(project.into()),
        on_conflict: Some(ConflictChoice::Replace),
        ..Release::new(ReleaseId::from_u128(3), "shop", Author::Cluster, Vec::new())
    };
    codec::encode(&(call, release), ShoalVersion::new(0, 5)).unwrap()
}
