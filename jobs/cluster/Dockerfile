# The image for all nodes:  docker build -f jobs/cluster/Dockerfile -t REGISTRY/ray-gossip .
# The tag gives the versions of Ray and Python, and -gpu adds CUDA. constraints.txt pins the same Ray.
FROM rayproject/ray:2.60.0-py311-gpu

# Created by the image's user: builders other than BuildKit would give it to root, and pip could not build there.
RUN mkdir /home/ray/ray_gossip
WORKDIR /home/ray/ray_gossip
COPY --chown=ray pyproject.toml constraints.txt README.md LICENSE ./
COPY --chown=ray ray_gossip ray_gossip
COPY --chown=ray configs configs
COPY --chown=ray jobs jobs
# The image's pyOpenSSL fails with the cryptography that ray_gossip needs, and boto3 imports it, so both are upgraded.
RUN pip install --no-cache-dir -c constraints.txt --upgrade . pyOpenSSL boto3
# pip only warns if it breaks a package of the image. Ray's autoscaler needs these to start nodes on AWS and GCP.
RUN python -c "import OpenSSL.SSL, boto3, googleapiclient.discovery, hivemind, ray.tune" && ray-gossip --version
