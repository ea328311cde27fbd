#!/bin/sh
# Build all files of a release into FOLDER; deploy/README.md lists them. FOLDER changes only after
# everything was built. Usage, from the root of a checkout: `sh deploy/release.sh PYTHON FOLDER MACHINE...`.
# PODMAN is the command that runs podman, and IMAGE_OPTIONS are added to its `build`.
set -eu
python=$1 folder=$2
shift 2
podman=${PODMAN:-podman}

for tool in go helm "${podman%% *}" syft; do
    command -v "$tool" >/dev/null || missing="${missing-} $tool"
done
if [ -n "${missing-}" ]; then
    echo "cannot build a release without these programs:$missing; see docs/installation.md" >&2
    exit 1
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM
built=$scratch/built
mkdir "$built"

# bill_of_materials SOURCE NAME: list the Debian and Python packages that are installed in SOURCE.
bill_of_materials() {
    SYFT_CHECK_FOR_APP_UPDATE=false syft scan "$1" --quiet --source-name dqlite-py --source-version "$version" \
        --override-default-catalogers dpkg-db-cataloger,python-installed-package-cataloger \
        --select-catalogers=-file --output "cyclonedx-json=$built/dqlite-py-$version-$2.cdx.json"
}

echo "Building the wheel" >&2
sh deploy/wheel.sh "$python" "$scratch/wheel"
cp "$scratch"/wheel/*.whl "$built"
version=$(basename "$built"/*.whl | cut -d - -f 2)

# A chart's version must be a semantic version, and an image's tag cannot contain a plus sign.
chart_version=$(echo "$version" | sed 's/[.]dev/-dev/')
tag=$(echo "$chart_version" | tr + -)

echo "Building the chart" >&2
helm package deploy/chart --version "$chart_version" --app-version "$tag" --destination "$built" >/dev/null

echo "Building the image dqlite-py:$tag" >&2
image=image-$(uname -m)
# shellcheck disable=SC2086 # these are words
$podman build --quiet --no-cache --tag "dqlite-py:$tag" --file deploy/Containerfile ${IMAGE_OPTIONS-} "$scratch/wheel"
$podman save --quiet --format oci-archive --output "$built/dqlite-py-$version-$image.tar" "dqlite-py:$tag"
bill_of_materials "oci-archive:$built/dqlite-py-$version-$image.tar" "$image"

for machine in "$@"; do
    echo "Building the single file and the packages for $machine" >&2
    tree=$scratch/tree
    sh deploy/onefile/runtime.sh "$python" "$machine" "$tree"
    sh deploy/onefile/program.sh "$python" "$built"/*.whl "$tree"
    sh deploy/onefile/pack.sh "$tree" "$built" >/dev/null
    sh deploy/packages/build.sh "$python" "$tree" "$built" deb rpm
    mv "$tree/debian"/* "$tree" # syft looks for them at the root
    bill_of_materials "dir:$tree" "$(cat "$tree/lib/machine")"
    rm -r "$tree"
done

(cd "$built" && sha256sum -- *) >"$scratch/SHA256SUMS"
mkdir -p "$folder"
mv "$built"/* "$scratch/SHA256SUMS" "$folder"
ls -lh "$folder"
