//! Changes a workspace's image. Each snapshot keeps the image that it was written on.
//!
//! A change copies no data. It adds a snapshot with the shard of the current one, whose layer readers omit.

use holdfast_proto::image::Image;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_proto::volume::{COPIED, NewSnapshot, OLD_IMAGE, OtherImage, VolumeKind, VolumeProblem};

use super::{Change, check_growth, check_no_writer, stored_shard};
use crate::machine::decide::{checkpoint, validate};
use crate::machine::draft::Draft;
use crate::machine::volume::VolumeRef;

/// Snapshots of earlier images never age out, and must leave room for the others below `SNAPSHOTS_MAX`.
const OLD_IMAGES_MAX: usize = 8;

const UNKNOWN_IMAGE: &str = "its snapshot was written on an image that the cluster's backup lacks, so installed packages and \
                             other files outside /workspace and /tmp are left out";

pub(super) fn check(draft: &Draft, image: &Image, is_allowed: bool) -> Result<(), Rejection> {
    validate::text("image", &image.name)?;
    if !is_allowed || image.pinned.is_some() == image.archive.is_some() {
        let allowed = "pinned or uploaded, and absent for a volume or a copy";
        return Err(validate::out_of_range("image", &image.name, allowed));
    }
    let mut archives = image.archive.iter();
    archives.try_for_each(|shard| checkpoint::check_holders(draft, shard))
}

impl Change {
    pub(super) fn set_image(&mut self, draft: &Draft, volume: VolumeRef<'_>, image: &Image) -> Result<(), Rejection> {
        validate::cluster_version(draft.level(), RELEASE_0_4, "changing a workspace's image")?;
        check(draft, image, volume.name.kind == VolumeKind::Workspace)?;
        let state = draft.state();
        check_no_writer(state, volume)?;
        if volume.record.image.as_ref().map(Image::digest) == Some(image.digest()) {
            return Ok(());
        }
        if let Some(node) = volume.status.dirty.and_then(|copy| state.nodes.get(&copy.node)) {
            return Err(volume.conflict(VolumeProblem::Unsaved(node.spec.label.clone())));
        }
        let spender = (volume.record.project.as_ref(), state.owner_of(volume.record.index));
        check_growth(state, volume.name, spender, 0)?;
        let head = volume.status.head;
        let shard = head.map(|id| stored_shard(state, volume, id)).transpose()?;
        let list = &mut self.files.list;
        let layered = head.filter(|id| !volume.omits_layer(*id));
        if let Some(last) = list.iter_mut().find(|snapshot| Some(snapshot.id) == layered) {
            OLD_IMAGE.clone_into(&mut last.name);
        }
        let kept = list.iter().filter(|snapshot| snapshot.name == OLD_IMAGE).count();
        validate::within("number of `old-image` snapshots", kept, 0..=OLD_IMAGES_MAX)?;

        self.supersede(draft);
        let (id, is_new) = (draft.index(), |root| {
            self.files.uploads.iter().all(|other| other.root != root)
        });
        let archive = image.archive.clone().filter(|archive| is_new(archive.root));
        self.files.uploads.extend(archive);
        self.switch_to(OtherImage::new(Some(id), Some(image.clone())));
        self.status.clean_on = None;
        if let Some(shard) = shard {
            let copy = NewSnapshot {
                shard: shard.clone(),
                parent: head,
                shared_bytes: shard.bytes,
            };
            self.replace_head(draft, id);
            self.add(draft, &copy, COPIED, draft.at());
            self.annotate(id, |contents| contents.omits_layer = true);
        }
        Ok(())
    }

    /// Makes the image of a snapshot the current one.
    pub(super) fn use_image_of(&mut self, snapshot: u64) {
        let found = self.files.list.iter().find(|other| other.id == snapshot);
        let wanted = found.and_then(|found| Some(found.contents.as_ref()?.image_id));
        let others = &mut self.record.other_images;
        if let Some(at) = others.iter().position(|other| Some(other.id) == wanted) {
            let other = others.remove(at);
            self.switch_to(other);
        }
    }

    /// Moves snapshots to the current image, without their layer, if their own was set after the backup or dropped before it.
    pub(super) fn omit_layers_of_unknown_images(&mut self) {
        let (record, list) = (&self.record, &mut self.files.list);
        let is_known = |id| id == record.image_id || record.other_images.iter().any(|other| other.id == id);
        for contents in list.iter_mut().filter_map(|snapshot| snapshot.contents.as_mut()) {
            if !is_known(contents.image_id) {
                (contents.image_id, contents.omits_layer) = (record.image_id, true);
                contents.warning = Some(match &contents.warning {
                    Some(other) => format!("{other}; {UNKNOWN_IMAGE}"),
                    None => UNKNOWN_IMAGE.to_owned(),
                });
            }
        }
    }

    fn switch_to(&mut self, next: OtherImage) {
        let record = &mut self.record;
        record.other_images.push(OtherImage::new(
            std::mem::replace(&mut record.image_id, next.id),
            std::mem::replace(&mut record.image, next.image),
        ));
    }

    /// Forgets the images that no snapshot or superseded working copy is layered on, and frees their archives.
    pub(super) fn drop_unused_images(&mut self) {
        let (record, status, files) = (&mut self.record, &mut self.status, &mut self.files);
        let (copies, images) = (&status.superseded, &mut status.superseded_images);
        images.retain(|(node, _)| copies.iter().any(|copy| copy.node == *node));
        if record.other_images.is_empty() {
            return;
        }
        let image_on = |node| images.iter().find(|(other, _)| *other == node).map(|(_, id)| *id);
        let saved = files
            .list
            .iter()
            .filter_map(|snapshot| Some(snapshot.contents.as_ref()?.image_id));
        let used = Vec::from_iter(saved.chain(copies.iter().map(|copy| image_on(copy.node))));
        record.other_images.retain(|other| used.contains(&other.id));
        let kept = record
            .other_images
            .iter()
            .flat_map(|other| &other.image)
            .chain(&record.image);
        let roots = Vec::from_iter(kept.filter_map(|image| Some(image.archive.as_ref()?.root)));
        files.uploads.retain(|archive| roots.contains(&archive.root));
    }
}
