# Run one job on several pods, each with the GPUs of one host: kubectl apply -f launch/kubernetes.yaml
# The image must contain decent-opt, and the volume the copied recipe. If a pod is evicted, all pods save a checkpoint,
# restart and resume. For an unmodified script, replace the last three arguments with -m, decent_opt.run and train.py.
# Edit the lines marked with <-.
apiVersion: v1
kind: Service
metadata: {name: decent}
spec:
  clusterIP: None                # gives the pods DNS names; the first is decent-0.decent
  selector: {job-name: decent}
---
apiVersion: batch/v1
kind: Job
metadata: {name: decent}
spec:
  completions: 2                 # <- number of pods
  parallelism: 2                 # <- the same number
  completionMode: Indexed
  backoffLimit: 40               # <- each restart of the run counts once per pod
  podReplacementPolicy: Failed   # a new pod starts only after the old one has saved and exited
  template:
    spec:
      subdomain: decent
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 300             # <- a minute more than the time to save, below
      containers:
        - name: worker
          image: registry.example.org/train:latest   # <- your image
          workingDir: /data
          command: [torchrun]
          args:
            - --nnodes=2                             # <- number of pods
            - --node-rank=$(JOB_COMPLETION_INDEX)
            - --nproc-per-node=4                     # <- workers per pod: one per GPU
            - --master-addr=decent-0.decent
            - --master-port=29500
            - sft.py                                 # <- the script and its flags
            - --config=jobs/sft_8b_zero3.yaml
            - --resume_from_checkpoint=auto
          env:
            - {name: JOB_COMPLETION_INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}}
            - {name: GLOO_SOCKET_IFNAME, value: eth0}
            - {name: NCCL_SOCKET_IFNAME, value: eth0}
            - {name: TORCH_ELASTIC_SHUTDOWN_TIMEOUT, value: "240"}   # <- seconds to save after SIGTERM
          resources: {limits: {nvidia.com/gpu: 4}}   # <- GPUs per pod
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: memory, mountPath: /dev/shm}    # NCCL and data loaders need more than the default 64 MB
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data}   # <- a shared claim, or a hostPath if the pods keep their nodes
        - name: memory
          emptyDir: {medium: Memory}
