# A run on Kubernetes, with its own Ray cluster that ends with the run:
#
#   kubectl apply -f jobs/cluster/rayjob.yaml
#   until kubectl logs -f job/ray-gossip; do sleep 5; done   # the job exists once the cluster is ready
#
# It needs KubeRay 1.5 or newer: earlier versions do not retry a job whose head has restarted.
# Change the image (see Dockerfile), the claim for shared storage, the number of GPUs, and the entrypoint.
# The image's user is `ray` (1000, group 100), and needs write access to that storage.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: ray-gossip
spec:
  # With --resume, a retry continues from the latest checkpoint. A stop leaves half of swarm.stop_s to save one.
  entrypoint: >-
    ray-gossip train /home/ray/ray_gossip/configs/cifar10.yaml swarm.num_peers=4 swarm.gpus_per_peer=1
    swarm.cpus_per_peer=2 swarm.stop_s=50 data.root=/shared/data data.download=true
    --run-dir /shared/runs/cifar10 --resume
  backoffLimit: 3
  shutdownAfterJobFinishes: true
  runtimeEnvYAML: | # jobs/runtime_env.yaml explains these values
    env_vars:
      RAY_JOB_STOP_SIGNAL: SIGINT
      RAY_JOB_STOP_WAIT_TIME_S: "60"
      RAY_DEDUP_LOGS: "0"
  rayClusterSpec:
    rayVersion: "2.60.0"
    headGroupSpec:
      rayStartParams:
        num-cpus: "0" # runs the driver, but no peers
      template:
        spec:
          terminationGracePeriodSeconds: 70
          containers:
            - name: ray-head
              image: REGISTRY/ray-gossip
              env: &drain # Ray drains a deleted pod for this long; keep it between swarm.stop_s and the grace period
                - { name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "60" }
              resources:
                requests: { cpu: "2", memory: 8Gi }
                limits: { cpu: "2", memory: 8Gi }
              volumeMounts:
                - { name: shared, mountPath: /shared }
                - { name: shm, mountPath: /dev/shm }
          volumes: &volumes
            - name: shared # runs, checkpoints, data: every node reads and writes there
              persistentVolumeClaim: { claimName: ray-gossip }
            - name: shm # with the default of 64 MB, Ray keeps objects on disk
              emptyDir: { medium: Memory, sizeLimit: 6Gi } # Ray wants 30 % of a pod's memory there
    workerGroupSpecs:
      - groupName: gpu
        replicas: 4
        minReplicas: 4
        maxReplicas: 4
        rayStartParams: {}
        template:
          spec:
            terminationGracePeriodSeconds: 70
            containers:
              - name: ray-worker
                image: REGISTRY/ray-gossip
                env: *drain
                resources:
                  requests: { cpu: "4", memory: 16Gi }
                  limits: { cpu: "4", memory: 16Gi, nvidia.com/gpu: "1" }
                volumeMounts:
                  - { name: shared, mountPath: /shared }
                  - { name: shm, mountPath: /dev/shm }
            volumes: *volumes
