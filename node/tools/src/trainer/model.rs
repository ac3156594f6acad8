//! A network with two ReLU hidden layers, trained on squared error by SGD with momentum.
//!
//! Sums have a fixed order and use only basic `f32` arithmetic, without fused operations or library functions, so each
//! step is bit-identical on every machine and in every build.

/// Inputs of the network.
const INPUTS: usize = 16;
/// Outputs of the network.
const OUTPUTS: usize = 4;
/// Examples per step.
const BATCH: usize = 8;
const LEARNING_RATE: f32 = 0.02;
const MOMENTUM: f32 = 0.875;

/// Independent random streams for the weights, the target function and the examples.
const STREAM_WEIGHTS: u64 = 1;
const STREAM_TARGET: u64 = 2;
const STREAM_EXAMPLES: u64 = 3;

/// A SplitMix64 generator keyed by seed, stream and position, so that resuming needs no generator state.
struct Rng {
    state: u64,
}

impl Rng {
    fn new(seed: u64, stream: u64, position: u64) -> Self {
        let mixed = mix(seed ^ mix(stream));
        Self {
            state: mix(mixed ^ mix(position.wrapping_add(1))),
        }
    }

    fn next_bits(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.state)
    }

    /// A number in -1..1 with 24 bits, exact in single precision.
    fn next_unit(&mut self) -> f32 {
        let bits = (self.next_bits() >> 40) as u32;
        bits as f32 / 8_388_608.0 - 1.0
    }
}

fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// A fully connected layer's shape and its offsets in the flat parameter vector.
#[derive(Clone, Copy)]
struct Layer {
    inputs: usize,
    outputs: usize,
    weights_offset: usize,
    biases_offset: usize,
}

/// The network and its optimizer state. Both are flat vectors, so a checkpoint is two arrays.
pub(crate) struct Model {
    seed: u64,
    layers: [Layer; 3],
    /// All weights and biases, layer by layer.
    pub(crate) weights: Vec<f32>,
    /// The momentum of each weight.
    pub(crate) velocities: Vec<f32>,
}

impl Model {
    /// Creates a randomly initialized network.
    pub(crate) fn new(seed: u64, hidden: usize) -> Self {
        let sizes = [INPUTS, hidden, hidden, OUTPUTS];
        let mut offset = 0;
        let layers = std::array::from_fn(|index| {
            let (inputs, outputs) = (sizes[index], sizes[index + 1]);
            let layer = Layer {
                inputs,
                outputs,
                weights_offset: offset,
                biases_offset: offset + inputs * outputs,
            };
            offset = layer.biases_offset + outputs;
            layer
        });
        let mut model = Self {
            seed,
            layers,
            weights: vec![0.0; offset],
            velocities: vec![0.0; offset],
        };
        let mut rng = Rng::new(seed, STREAM_WEIGHTS, 0);
        for layer in layers {
            let scale = 1.5 / layer.inputs as f32;
            for weight in &mut model.weights[layer.weights_offset..layer.biases_offset] {
                *weight = rng.next_unit() * scale;
            }
        }
        model
    }

    /// Trains on this step's batch and returns its mean squared error before the update.
    pub(crate) fn step(&mut self, step: u64) -> f32 {
        let mut gradient = vec![0.0; self.weights.len()];
        let mut examples = Rng::new(self.seed, STREAM_EXAMPLES, step);
        let mut loss = 0.0;
        for _ in 0..BATCH {
            let input: Vec<f32> = (0..INPUTS).map(|_| examples.next_unit()).collect();
            let target = self.target(&input);
            loss += self.backpropagate(&input, &target, &mut gradient);
        }
        let rate = LEARNING_RATE / BATCH as f32;
        for ((weight, velocity), grad) in self.weights.iter_mut().zip(&mut self.velocities).zip(&gradient) {
            *velocity = *velocity * MOMENTUM - grad * rate;
            *weight += *velocity;
        }
        loss / (BATCH * OUTPUTS) as f32
    }

    /// Returns the training target, a fixed piecewise linear function of the input.
    fn target(&self, input: &[f32]) -> [f32; OUTPUTS] {
        let mut rng = Rng::new(self.seed, STREAM_TARGET, 0);
        std::array::from_fn(|_| {
            let mut sum = 0.0;
            for value in input {
                sum += rng.next_unit() * value;
            }
            if sum > 0.0 { sum } else { sum * 0.25 }
        })
    }

    /// Accumulates one example's gradient and returns its squared error.
    fn backpropagate(&self, input: &[f32], target: &[f32; OUTPUTS], gradient: &mut [f32]) -> f32 {
        let mut activations = vec![input.to_vec()];
        for (index, layer) in self.layers.iter().enumerate() {
            let relu = index + 1 < self.layers.len();
            activations.push(self.forward(*layer, &activations[index], relu));
        }
        let mut loss = 0.0;
        let mut grads: Vec<f32> = Vec::with_capacity(OUTPUTS);
        for (predicted, target) in activations[self.layers.len()].iter().zip(target) {
            let error = predicted - target;
            loss += error * error;
            grads.push(2.0 * error);
        }
        for (index, layer) in self.layers.iter().enumerate().rev() {
            grads = self.backward(*layer, &activations[index], &grads, gradient);
        }
        loss
    }

    fn forward(&self, layer: Layer, input: &[f32], relu: bool) -> Vec<f32> {
        (0..layer.outputs)
            .map(|output| {
                let row = layer.weights_offset + output * layer.inputs;
                let mut sum = self.weights[layer.biases_offset + output];
                for (weight, value) in self.weights[row..row + layer.inputs].iter().zip(input) {
                    sum += weight * value;
                }
                if relu && sum < 0.0 { 0.0 } else { sum }
            })
            .collect()
    }

    /// Accumulates the layer's parameter gradient and returns the gradient of its input. A zero input is an inactive
    /// ReLU, which passes no gradient.
    fn backward(&self, layer: Layer, input: &[f32], grads: &[f32], gradient: &mut [f32]) -> Vec<f32> {
        let mut input_grads = vec![0.0; layer.inputs];
        for (output, grad) in grads.iter().enumerate() {
            let row = layer.weights_offset + output * layer.inputs;
            for index in 0..layer.inputs {
                gradient[row + index] += grad * input[index];
                input_grads[index] += grad * self.weights[row + index];
            }
            gradient[layer.biases_offset + output] += grad;
        }
        for (grad, value) in input_grads.iter_mut().zip(input) {
            if *value == 0.0 {
                *grad = 0.0;
            }
        }
        input_grads
    }
}

/// Encodes floats as little-endian bytes, the checkpoint file format.
pub(crate) fn to_bytes(numbers: &[f32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

/// Decodes `bytes` into `numbers`. Returns false if the lengths do not match.
pub(crate) fn fill_from(numbers: &mut [f32], bytes: &[u8]) -> bool {
    if bytes.len() != numbers.len() * 4 {
        return false;
    }
    for (number, chunk) in numbers.iter_mut().zip(bytes.as_chunks().0) {
        *number = f32::from_le_bytes(*chunk);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn training_lowers_the_loss() {
        let mut model = Model::new(1, 16);
        let losses: Vec<f32> = (1..=400).map(|step| model.step(step)).collect();
        let mean = |part: &[f32]| part.iter().sum::<f32>() / part.len() as f32;
        let (first, last) = (mean(&losses[..20]), mean(&losses[380..]));
        assert!(last < first / 4.0, "from {first} to {last}");
    }

    #[test]
    fn weights_are_bit_identical_in_every_build() {
        let mut model = Model::new(7, 8);
        for step in 1..=50 {
            model.step(step);
        }
        let hash = blake3::hash(&to_bytes(&model.weights)).to_hex();
        assert_eq!(
            &hash[..16],
            GOLDEN_50_STEPS,
            "changed arithmetic alters the final weights of resumed runs"
        );
    }

    const GOLDEN_50_STEPS: &str = "611b6352f383c9df";

    #[test]
    fn floats_round_trip_through_bytes() {
        let numbers = [0.0, -1.5, f32::MIN_POSITIVE, 3.25e7];
        let mut back = [0.0; 4];
        assert!(fill_from(&mut back, &to_bytes(&numbers)));
        assert_eq!(back, numbers);
        assert!(!fill_from(&mut back[..3], &to_bytes(&numbers)));
    }
}
