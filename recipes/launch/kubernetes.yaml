# Run one job on several pods, each with the GPUs of one host: kubectl apply -f launch/kubernetes.yaml
# The image must contain decent-opt and the script, and all pods must be able to write to the volume.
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
  backoffLimit: 10               # restart the run if a pod fails
  template:
    spec:
      subdomain: decent
      restartPolicy: OnFailure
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
            - --max-restarts=3
            - -m
            - decent_opt.run
            - train.py                               # <- the script and its flags
            - --output_dir=/data/out
          env:
            - {name: JOB_COMPLETION_INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}}
            - {name: GLOO_SOCKET_IFNAME, value: eth0}
            - {name: NCCL_SOCKET_IFNAME, value: eth0}
          resources: {limits: {nvidia.com/gpu: 4}}   # <- GPUs per pod
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: memory, mountPath: /dev/shm}    # NCCL and data loaders need more than the default 64 MB
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data}   # <- your volume claim
        - name: memory
          emptyDir: {medium: Memory}
